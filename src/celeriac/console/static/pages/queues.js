import { h } from "../dom.js";
import { count, number, sentence } from "../format.js";
import { action, amount, badge, card, empty, meter, table, tabs, taskCell, time, url } from "../widgets.js";

const STATES = { ready: "Ready", delayed: "Delayed", claimed: "Claimed" };

const consumers = (page, { queue }) => page.data.workers?.workers.filter((worker) => worker.queues.includes(queue)).length;

function status(page, depth) {
  if (depth.paused) return badge("Paused", "warn");
  const workers = consumers(page, depth);
  if (workers === undefined) return null;
  return workers ? badge(count(workers, "worker"), "good") : badge("No worker", depth.ready ? "bad" : "muted");
}

function actions(page, { queue, paused, ready, delayed }) {
  const [label, path, done] = paused ? ["Resume", "queues/resume", "resumed"] : ["Pause", "queues/pause", "paused"];
  return h(
    "div.actions",
    page.info.can_pause && action(page, label, { path, body: { queue }, done: () => `Queue ${queue} was ${done}.` }),
    action(page, "Purge", {
      path: "queues/purge",
      body: { queue },
      disabled: !ready && !delayed,
      confirm: [`Purge queue ${queue}?`, `Its ready and delayed messages, now ${number(ready + delayed)}, are deleted for good.`],
      done: (answer) => `Deleted ${count(answer.count, "message")}.`,
    }),
  );
}

export const queues = {
  section: "queues",
  title: () => "Queues",
  sources: () => ({ queues: ["queues"], workers: ["workers"] }),
  render(page) {
    const deepest = Math.max(1, ...page.depths.map((depth) => depth.ready));
    const counted = ([state, title]) => ({
      title, class: "number", width: 100,
      cell: (depth) => h("a.plain", { href: url("queue", { queue: depth.queue, state }) }, amount(depth[state])),
    });
    const columns = [
      { title: "Queue", cell: ({ queue }) => h("a.name.clip", { href: url("queue", { queue }), title: queue }, queue) },
      { title: "Status", width: 140, cell: (depth) => status(page, depth) },
      { title: "Backlog", cell: (depth) => meter(depth.ready / deepest, "wait") },
      ...Object.entries(STATES).map(counted),
      { title: "Dead", class: "number", width: 84, cell: ({ queue, dead, parked }) => h("a.plain", { href: url("dead", { queue }) }, amount(dead + parked)) },
      !page.info.read_only && { title: "", width: 190, cell: (depth) => actions(page, depth) },
    ];
    return [
      card(null, table(columns, page.depths, (depth) => depth.queue)),
      h("p.faint", "Delayed tasks wait for their ETA, a retry or a limit. Claimed tasks are held by a worker, and running once they have started."),
    ];
  },
};

export const queue = {
  section: "queues",
  showsErrors: true,
  hasMovingRows: true,
  title: () => "Queue",
  sources: ({ params: { queue, state } }) => ({ messages: ["messages", { queue, state }], workers: ["workers"] }),
  render(page) {
    const { queue: name, state = "ready" } = page.params;
    const depth = page.depths.find((each) => each.queue === name) ?? { queue: name, ready: 0, delayed: 0, claimed: 0 };
    const messages = page.data.messages?.messages;
    const columns = [
      { title: "Task", cell: taskCell },
      { title: "Id", width: 320, cell: ({ id }) => h("div.mono.faint.clip", id) },
      { title: "Retries", class: "number", width: 90, cell: ({ retries }) => amount(retries) },
      state === "delayed" && { title: "Due", class: "number", width: 130, cell: (message) => time(message.due_at) },
    ];
    const tab = ([key, label]) => [[label, h("span.faint", number(depth[key]))], page.url({ state: key }), key === state];
    let content = empty("No messages");
    if (!messages) content = empty("The messages cannot be shown", sentence(page.errors.messages.message));
    else if (messages.length) content = table(columns, messages, (message) => message.id);
    return [
      card(null, h("div.heading", h("div.inline", h("h2.clip", name), status(page, depth)), actions(page, depth))),
      h("div.toolbar", tabs(Object.entries(STATES).map(tab)), h("a.end", { href: url("tasks", { queue: name }) }, "Finished tasks of this queue")),
      card(null, content),
      messages?.length > 0 && depth[state] > messages.length && h("p.faint", `These are the first ${messages.length} of ${number(depth[state])}.`),
    ];
  },
};
