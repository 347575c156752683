import { h } from "../dom.js";
import { badge, card, empty, queueLink, searchBox, table, time, url } from "../widgets.js";

const STATES = { waiting: ["Waiting", "wait"], ready: ["Ready", "wait"], running: ["Running", "busy"] };

const taskCell = ({ id, task }) => [h("a.name.clip", { href: url("task", { id }), title: task }, task), h("div.mono.faint.clip", { title: id }, id)];

const COLUMNS = [
  { title: "State", width: 104, cell: (each) => [badge(...STATES[each.state]), each.is_revoked && h("div.faint", "Revoked")] },
  { title: "Task", cell: taskCell },
  { title: "Waits for", cell: ({ waits_for: text }) => h("div.two-lines", { title: text }, text ?? "–") },
  { title: "Queue", width: 120, cell: ({ queue }) => queueLink(queue) },
  { title: "Since", class: "number", width: 112, cell: ({ wait }) => time(wait?.since_at) },
  { title: "Until", class: "number", width: 112, cell: ({ wait }) => time(wait?.until_at) },
  { title: "Started", class: "number", width: 112, cell: (each) => time(each.started_at) },
];

export default {
  section: "durable",
  hasMovingRows: true,
  title: () => "Durable tasks",
  sources: ({ params: { task, awaits, cursor } }) => ({ durable: ["durable", { task, awaits, cursor }] }),
  render(page) {
    const { tasks, cursor: next } = page.data.durable;
    const { task, awaits, cursor } = page.params;
    const filter = (label, name) => searchBox(label, page.params[name], (text) => page.change({ [name]: text, cursor: null }));
    const title = task || awaits ? "No unfinished durable task matches" : "No unfinished durable tasks";
    const none = empty(next ? `${title} on this page` : title, "A durable task is listed from its start until it succeeds, fails or is revoked.");
    return [
      h("div.toolbar", filter("Task name", "task"), filter("Awaited event or step", "awaits")),
      card(null, tasks.length ? table(COLUMNS, tasks, (each) => `${each.task} ${each.id}`) : none),
      h(
        "div.actions",
        cursor && h("a.button", { href: page.url({ cursor: null }) }, "Oldest"),
        next && h("a.button", { href: page.url({ cursor: next }) }, "Newer"),
      ),
    ];
  },
};
