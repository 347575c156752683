// What the pages of failures and dead letters share: the table with its selection, and Retry and Delete.

import { bulkAction } from "./bulk.js";
import { h } from "./dom.js";
import { queueLink, stateBadge, table, taskCell, time } from "./widgets.js";

const onDone = (page) => () => page.state.selected?.clear();

export const retryButton = (page, body, suffix = "", path = "failures/retry") =>
  bulkAction(page, `Retry${suffix}`, {
    path, body, verb: "Retry", done: "Retried", isHarmless: true, onDone: onDone(page),
    consequence: "Each task goes back to its queue and runs again. Its workflow resumes.",
  });

export const deleteButton = (page, body, suffix = "", path = "failures/delete") =>
  bulkAction(page, `Delete${suffix}`, { path, body, verb: "Delete", done: "Deleted", onDone: onDone(page), consequence: "This cannot be undone." });

function checkbox(page, label, ids) {
  const selected = (page.state.selected ??= new Set());
  const onchange = ({ target }) => {
    for (const id of ids) target.checked ? selected.add(id) : selected.delete(id);
    page.draw();
  };
  return h("input", { type: "checkbox", "aria-label": label, checked: ids.every((id) => selected.has(id)), onchange });
}

/** The buttons for the checked ones of `letters`, or null if none is checked. */
export function selectionButtons(page, letters) {
  const ids = letters.map((letter) => letter.id).filter((id) => page.state.selected?.has(id));
  return ids.length ? [retryButton, deleteButton].map((button) => button(page, { ids }, ` ${ids.length} selected`)) : null;
}

export function letterTable(page, letters) {
  const listed = letters.map((letter) => letter.id);
  const columns = [
    !page.info.read_only && { title: checkbox(page, "Select all", listed), class: "check", width: 40, cell: ({ id }) => checkbox(page, "Select", [id]) },
    { title: "State", width: 124, cell: ({ parked, failed }) => stateBadge(parked ? "PARKED" : failed ? "FAILURE" : "DEAD") },
    { title: "Task", cell: taskCell },
    { title: "Reason", cell: ({ reason, worker }) => [h("div.two-lines", { title: reason }, reason), worker && h("div.faint.clip", `on ${worker}`)] },
    { title: "Queue", width: 120, cell: (letter) => queueLink(letter.queue) },
    { title: "Since", class: "number", width: 124, cell: (letter) => time(letter.buried_at) },
  ];
  return table(columns, letters, (letter) => letter.id);
}
