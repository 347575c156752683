// An action often removes the row whose button has the focus. The browser would then start again at the top of the document.

/** The element of the page that last had the focus, and the index of its row, which is -1 outside a table. */
let last = null;

export function watchFocus(root) {
  root.addEventListener("focusin", ({ target }) => {
    last = { element: target, index: target.closest("tbody tr")?.sectionRowIndex ?? -1 };
  });
  addEventListener("hashchange", () => (last = null));
}

/** If a drawing has removed that element, focus the row in its place, or else `root`. No button, which Enter would press. */
export function restoreFocus(root) {
  const isLost = last && !last.element.isConnected && document.activeElement === document.body;
  if (!isLost) return;

  const rows = root.querySelectorAll("tbody tr");
  const row = rows[Math.min(last.index, rows.length - 1)];
  (row?.querySelector("a") ?? root).focus({ preventScroll: true });
}
