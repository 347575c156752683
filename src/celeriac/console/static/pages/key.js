// The page of a key such as tenant=acme. It says why the tasks with that key wait, however long their queue is.

import { h } from "../dom.js";
import { keySearch, reasonBox } from "../reasons.js";
import { awaited, empty, url } from "../widgets.js";

function answer(page) {
  if (!page.params.key) return empty("Why do the tasks of a key wait?", "Enter a key of fair_by, ordered_by or a limit.");
  if (!page.data.why || page.errors.why) return awaited(page.errors.why);

  const { reasons } = page.data.why;
  if (!reasons.length) return empty("No task with this key waits for its turn", "Running and delayed tasks are not examined.");
  return reasons.map((why) => reasonBox(why));
}

export default {
  section: () => "queues",
  showsErrors: true,
  isCostly: true,
  title: () => "Key",
  sources: ({ params: { key } }) => (key ? { why: ["queues/why", { key }] } : {}),
  render(page) {
    const { key } = page.params;
    const showTasks = key && h("a.button", { href: url("tasks", { tab: "waiting", search: key }) }, "Show its tasks");
    return [
      h("section.card.head", h("div.heading", h("h2.whole", key ?? "No key"), h("div.actions", keySearch(key), showTasks)), answer(page)),
      h("p.faint", "The tasks of a key may wait in several lines, such as one for each task with limits. Each box describes the next task of one line, for the three longest."),
    ];
  },
};
