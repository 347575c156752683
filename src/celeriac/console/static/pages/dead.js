import { h } from "../dom.js";
import { count } from "../format.js";
import { action, card, empty, queueLink, searchBox, select, stateBadge, table, taskCell, time } from "../widgets.js";

const LIMIT_MAX = 1000;

/** The buttons that retry or delete the dead letters that `body` selects. `what` names them in the question. */
export function deadLetterActions(page, body, what, suffix = "") {
  const done = (verb) => (answer) => {
    page.state.selected?.clear();
    return `${verb} ${count(answer.count, "dead letter")}.`;
  };
  return [
    action(page, `Retry${suffix}`, {
      path: "dead/retry", body, done: done("Retried"), isHarmless: true,
      confirm: body.all && [`Retry ${what}?`, "They go back to their queues and run again."],
    }),
    action(page, `Delete${suffix}`, { path: "dead/drop", body, done: done("Deleted"), confirm: [`Delete ${what}?`, "This cannot be undone."] }),
  ];
}

function checkbox(page, label, ids) {
  const { selected } = page.state;
  const onchange = ({ target }) => {
    for (const id of ids) target.checked ? selected.add(id) : selected.delete(id);
    page.draw();
  };
  return h("input", { type: "checkbox", "aria-label": label, checked: ids.every((id) => selected.has(id)), onchange });
}

export default {
  section: "dead",
  title: () => "Dead letters",
  sources: ({ params: { queue, text, limit } }) => ({ dead: ["dead", { queue, text, limit }] }),
  render(page) {
    const { letters, has_more: hasMore } = page.data.dead;
    const { queue, text } = page.params;
    const listed = letters.map((letter) => letter.id);
    const selected = (page.state.selected ??= new Set());
    const ids = listed.filter((id) => selected.has(id));
    const isFiltered = Boolean(queue || text);
    const columns = [
      !page.info.read_only && { title: checkbox(page, "Select all", listed), class: "check", width: 40, cell: ({ id }) => checkbox(page, "Select", [id]) },
      { title: "State", width: 124, cell: ({ parked }) => stateBadge(parked ? "PARKED" : "DEAD") },
      { title: "Task", cell: taskCell },
      { title: "Reason", cell: ({ reason }) => h("div.two-lines", { title: reason }, reason) },
      { title: "Queue", width: 120, cell: (letter) => queueLink(letter.queue) },
      { title: "Since", class: "number", width: 124, cell: (letter) => time(letter.buried_at) },
    ];
    const buttons = ids.length
      ? deadLetterActions(page, { ids }, count(ids.length, "dead letter"), ` ${ids.length} selected`)
      : deadLetterActions(page, { all: true, queue, text }, isFiltered ? "all dead letters that match" : "all dead letters", isFiltered ? " all that match" : " all");
    const none = isFiltered
      ? empty("No dead letters match")
      : empty("There are no dead letters", "Tasks end up here if they crash their process repeatedly, are rejected, or are unknown to the workers.");
    const limit = Math.min(LIMIT_MAX, letters.length * 2);
    return [
      h(
        "div.toolbar",
        searchBox("Search names, arguments and reasons", text, (value) => page.change({ text: value })),
        select("Queue", queue, [["", "All queues"], ...page.depths.map((depth) => [depth.queue, depth.queue])], (value) => page.change({ queue: value })),
        letters.length > 0 && h("div.actions.end", buttons),
      ),
      card(null, letters.length ? table(columns, letters, (letter) => letter.id) : none),
      hasMore && h("div.actions", limit > letters.length ? h("a.button", { href: page.url({ limit }) }, "Show more") : h("span.faint", "Search to see older ones.")),
    ];
  },
};
