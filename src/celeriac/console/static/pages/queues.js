import { bulkAction, unreadableNotice } from "../bulk.js";
import { chart } from "../charts.js";
import { h } from "../dom.js";
import { count, number, sentence, span } from "../format.js";
import { action, amount, badge, card, empty, formAction, laneBox, meter, searchBox, stateBadge, table, tabs, taskCell, time, url } from "../widgets.js";

/** The counts of a queue, each with the tab that lists its tasks. */
const COUNTS = { ready: ["Ready", "ready"], blocked: ["Blocked", "ready"], delayed: ["Delayed", "delayed"], running: ["Running", "claimed"] };
const STATES = { ready: "Ready", delayed: "Delayed", claimed: "Running" };
const PERIODS = { "5m": "5 min", "1h": "Hour", "24h": "Day", "7d": "Week" };

const consumers = (page, { queue }) => page.data.workers?.workers.filter((worker) => worker.queues.includes(queue)).length;

function status(page, depth) {
  if (depth.paused) return badge("Paused", "warn");
  const workers = consumers(page, depth);
  if (workers === undefined) return null;
  return workers ? badge(count(workers, "worker"), "good") : badge("No worker", depth.ready ? "bad" : "muted");
}

function actions(page, { queue, paused, ready, blocked, delayed }) {
  const waiting = ready + blocked + delayed;
  const [label, path, done] = paused ? ["Resume", "queues/resume", "resumed"] : ["Pause", "queues/pause", "paused"];
  return h(
    "div.actions",
    page.info.can_pause && action(page, label, { path, body: { queue }, done: () => `Queue ${queue} was ${done}.` }),
    action(page, "Purge", {
      path: "queues/purge",
      body: { queue },
      disabled: !waiting,
      confirm: [`Purge queue ${queue}?`, `Its waiting messages, now ${number(waiting)}, are deleted for good. Claimed tasks stay.`],
      done: (answer) => `Deleted ${count(answer.count, "message")}.`,
    }),
  );
}

const unknown = (title) => h("span.faint", { title }, "unknown");
const NO_RATE = "Rates come from samples of the queue, which miss the tasks that pass through while it is nearly empty.";
const rate = (value) => (value === null ? unknown(NO_RATE) : `${number(value)}/s`);
const shownCount = (depth, state) => (depth.is_estimate && state !== "running" && depth[state] ? `~${number(depth[state])}` : amount(depth[state]));

const listed = (depth, state) => ({ ready: depth.ready + depth.blocked, delayed: depth.delayed, claimed: depth.running })[state];

/** Blocked tasks are listed with the ready ones, because they wait in the same order. */
function tabTitle(depth, state, label) {
  const title = [label, h("span.faint", shownCount(depth, state === "claimed" ? "running" : state))];
  return state === "ready" && depth.blocked ? [...title, " Blocked", h("span.faint", shownCount(depth, "blocked"))] : title;
}

function emptyIn({ depth, empty_in_s: seconds, growth_per_s: growth }) {
  if (!depth.ready && !depth.blocked) return "–";
  if (seconds !== null) return span(seconds);
  return growth === null ? unknown(NO_RATE) : growth > 0 ? h("span.bad.toned", "growing") : "steady";
}

/** The figures of a queue by title, each a function of its entry in `queues/stats`. */
const FIGURES = {
  Oldest: ({ depth, oldest_age_s: age }) => (!depth.ready ? "–" : age === null ? unknown("The first task does not tell when it was sent.") : span(age)),
  In: (stats) => rate(stats.in_per_s),
  Out: (stats) => rate(stats.out_per_s),
  "Empty in": emptyIn,
};

function figure(page, queue, show) {
  const stats = page.data.stats?.stats.find((each) => each.depth.queue === queue);
  return stats ? show(stats) : "…";
}

export const runNowButton = (page, label, queue, selection) =>
  bulkAction(page, label, {
    path: "queues/run-now", body: { queue, ...selection }, verb: "Run", done: "Made ready", noun: "delayed task",
    consequence: "They become ready at once, and start when a worker is free.", isHarmless: true,
  });

function pausedTasks(page) {
  const tasks = page.data.paused?.tasks ?? [];
  const resume = (task) => action(page, "Resume", { path: "queues/resume-task", body: { task }, done: () => `${task} was resumed.` });
  const columns = [{ title: "Task", cell: (task) => h("span.name.clip", task) }, { title: "", width: 100, cell: resume }];
  const pause = formAction(page, "Pause a task", {
    title: "Pause a task in all queues",
    fields: () => [["Name of the task", h("input", { name: "task", required: true })]],
    path: "queues/pause-task",
    body: ({ task }) => ({ task: task.trim() }),
    done: () => "The task was paused.",
  });
  return card("Paused tasks", tasks.length ? table(columns, tasks, (task) => task) : h("p.note", "None."), pause);
}

export const queues = {
  section: "queues",
  title: () => "Queues",
  sources: () => ({ queues: ["queues"], stats: ["queues/stats"], workers: ["workers"], paused: ["queues/paused-tasks"] }),
  render(page) {
    const counted = ([field, [title, state]]) => ({
      title, class: "number", width: field === "ready" ? 96 : 72,
      cell: (depth) => h("a.plain", { href: url("queue", { queue: depth.queue, state }) }, shownCount(depth, field)),
    });
    const columns = [
      { title: "Queue", cell: (depth) => [h("a.name.clip", { href: url("queue", { queue: depth.queue }), title: depth.queue }, depth.queue), status(page, depth)] },
      ...Object.entries(COUNTS).map(counted),
      page.info.keeps_failures && { title: "Failed", class: "number", width: 70, cell: ({ queue, failed }) => h("a.plain", { href: url("failures", { queue }) }, amount(failed)) },
      { title: "Dead", class: "number", width: 60, cell: ({ queue, dead, parked }) => h("a.plain", { href: url("dead", { queue }) }, amount(dead + parked)) },
      ...Object.entries(FIGURES).map(([title, show]) => ({ title, class: "number", width: 80, cell: ({ queue }) => figure(page, queue, show) })),
      !page.info.read_only && { title: "", width: 152, cell: (depth) => actions(page, depth) },
    ];
    return [
      card(null, h("div.dense", table(columns, page.depths, (depth) => depth.queue))),
      h("p.faint", "Ready tasks wait only for a worker. Blocked ones wait for a limit, their turn or the end of a pause, and delayed ones for their ETA or a retry. Running tasks include those that a worker has claimed for its next free slot."),
      pausedTasks(page),
    ];
  },
};

function depthChart(page) {
  const { activity } = page.data;
  const period = page.params.period ?? "5m";
  const series = [{ label: "Ready or blocked", tone: "wait", value: (point) => point.waiting }];
  const content = activity
    ? chart({ title: "Ready and blocked tasks", points: activity.points, step: activity.step_s, series, kind: "area" })
    : h("p.note", page.errors.activity ? sentence(page.errors.activity.message) : "Loading…");
  return card("Ready and blocked tasks", content, tabs(Object.entries(PERIODS).map(([key, label]) => [label, page.url({ period: key }), key === period])));
}

function breakdown(page) {
  const { by, search } = page.params;
  const { counts: rows = [], total, values, examined, is_sample: isSample, arguments: names = [] } = page.data.counts ?? {};
  const narrowed = (value) => (by ? { search: [search, `${by}=${/^[^\s"']+$/.test(value) ? value : `"${value}"`}`].filter(Boolean).join(" ") } : { task: value });
  const link = ({ value }) =>
    value === null ? h("span.faint", "Not given") : h("a.name.clip", { href: page.url({ ...narrowed(value), cursor: null }), title: value }, value || '""');
  const columns = [
    { title: by ?? "Task", cell: link },
    { title: "", width: 110, cell: (row) => meter(row.count / total, "wait") },
    { title: "Tasks", class: "number", width: 100, cell: (row) => `${isSample ? "~" : ""}${number(row.count)}` },
  ];
  const content = page.errors.counts
    ? h("p.note", sentence(page.errors.counts.message))
    : [
        rows.length ? table(columns, rows) : h("p.note", page.data.counts ? "There is nothing to count." : "Loading…"),
        values > rows.length && h("p.note", `These are the largest ${rows.length} of ${number(values)}.`),
        isSample && h("p.note", `Estimated from a sample of ${count(examined, "task")} from all parts of the queue.`),
      ];
  const option = (name) => h("option", { value: name, selected: name === (by ?? "") }, name ? `Count by ${name}` : "Count by task");
  const onchange = (event) => page.change({ by: event.target.value });
  const choice = h("select", { "aria-label": "Count by an argument", onchange }, [...new Set(["", ...names, by ?? ""])].map(option));
  return card(`By ${by ?? "task"}`, content, choice);
}

function laneState({ first, is_parked: isParked, paused_as: pausedAs }) {
  if (pausedAs !== null) return badge("Paused", "warn");
  if (isParked) return badge("Parked", "warn");
  if (first?.state === "delayed") return [first.retries ? "Retry " : "Due ", time(first.due_at)];
  return first && STATES[first.state];
}

function pauseLaneButton(page, lane, isPaused, suffix = "") {
  const [label, path, done] = isPaused ? ["Resume", "queues/resume", "resumed"] : ["Pause", "queues/pause", "paused"];
  return action(page, `${label}${suffix}`, { path, body: { queue: page.params.queue, lane }, done: () => `The lane was ${done}.` });
}

function pausedLanes(page) {
  const paused = page.data.lanes?.paused ?? [];
  const columns = [
    { title: "Lane", cell: (lane) => h("a.mono.clip", { href: page.url({ lane, cursor: null, whole: null }), title: lane }, lane) },
    { title: "", width: 100, cell: (lane) => pauseLaneButton(page, lane, true) },
  ];
  return h("div", { hidden: !paused.length }, paused.length > 0 && card("Paused lanes", table(columns, paused, (lane) => lane)));
}

function lanes(page) {
  const rows = page.data.lanes?.lanes ?? [];
  const columns = [
    { title: "First task", cell: ({ first }) => first && taskCell(first) },
    { title: "Its state", width: 150, cell: laneState },
    { title: "Lane", width: 300, cell: ({ name }) => h("a.mono.faint.clip", { href: page.url({ lane: name, cursor: null, whole: null }), title: name }, name) },
    { title: "Waiting", class: "number", width: 100, cell: (lane) => `${lane.is_estimate ? "~" : ""}${number(lane.waiting)}` },
    !page.info.read_only && { title: "", width: 100, cell: ({ name, paused_as: pausedAs }) => pauseLaneButton(page, pausedAs ?? name, pausedAs !== null) },
  ];
  const note = h("p.note", "Fair lanes take turns. In an ordered lane, all tasks wait until the first one has ended.");
  return h("div", { hidden: !rows.length }, rows.length > 0 && card("Largest lanes", [table(columns, rows, (lane) => lane.name), note]));
}

function bulkActions(page, state) {
  if (page.info.read_only) return null;
  const { queue, task, search, lane } = page.params;
  const match = { state, task, search, lane };
  const which = task || search || lane ? "matching" : "all";
  const onDone = () => page.change({ cursor: null, whole: null });
  // Read when the button is pressed, because typing does not draw the page.
  const target = () => document.getElementById("target-queue").value.trim();
  return h(
    "div.toolbar",
    h("input", { id: "target-queue", placeholder: "Target queue", "aria-label": "Target queue" }),
    bulkAction(page, `Move ${which}`, {
      path: "queues/move", verb: "Move", done: "Moved", isHarmless: true, onDone,
      get body() {
        return { queue, match, to: target() || " " }; // the server explains what a blank name lacks
      },
      get consequence() {
        return `They go to queue ${target()} with their priorities and due times, and their retries stay there.`;
      },
    }),
    state === "delayed" && runNowButton(page, `Run ${which} now`, queue, { match }),
    bulkAction(page, `Delete ${which}`, {
      path: "queues/delete", body: { queue, match }, verb: "Delete", done: "Deleted", onDone,
      consequence: "They will not run, and their state becomes Revoked.",
    }),
    lane && pauseLaneButton(page, lane, page.data.lanes?.paused.includes(lane), " lane"),
  );
}

function listing(page, depth, state) {
  const { messages, cursor, examined, unreadable, can_search: canSearch } = page.data.messages ?? {};
  if (page.errors.messages || !messages) return card(null, empty("The messages cannot be shown", sentence(page.errors.messages.message)));
  const columns = [
    { title: "Task", cell: (message) => [taskCell(message), message.is_revoked && stateBadge("REVOKED")] },
    { title: "Id", width: 320, cell: ({ id }) => h("div.mono.faint", id) },
    { title: "Sent", class: "number", width: 120, cell: ({ sent_at: at }) => (at ? time(at) : unknown()) },
    { title: "Retries", class: "number", width: 80, cell: ({ retries }) => amount(retries) },
    state === "delayed" && { title: "Due", class: "number", width: 120, cell: (message) => time(message.due_at) },
    state === "delayed" && canSearch && { title: "", width: 110, cell: ({ id, is_revoked: isRevoked }) => !isRevoked && runNowButton(page, "Run now", depth.queue, { ids: [id] }) },
  ];
  const isPartial = cursor && messages.length < 50;
  const nothing = isPartial ? "None in this part of the queue" : page.params.task || page.params.search || page.params.lane ? "No matching tasks" : "No messages";
  return [
    unreadableNotice(unreadable),
    card(null, messages.length ? table(columns, messages, (message) => message.id) : empty(nothing)),
    h(
      "div.toolbar",
      page.params.cursor && h("a.button", { href: page.url({ cursor: null, whole: null }) }, "First page"),
      cursor && h("a.button", { href: page.url({ cursor }) }, "Next page"),
      isPartial && [h("a.button", { href: page.url({ whole: true }) }, "Search the whole queue"), h("span.faint", `Only ${count(examined, "task")} were searched.`)],
      !(canSearch && state !== "claimed") && messages.length > 0 && listed(depth, state) > messages.length && h("span.faint", `These are the first ${messages.length} of ${number(listed(depth, state))}.`),
    ),
  ];
}

export const queue = {
  section: "queues",
  showsErrors: true,
  hasMovingRows: true,
  title: () => "Queue",
  sources({ params: { queue, state = "ready", task, search, lane, cursor, whole, by, period }, data }) {
    const filter = state === "claimed" ? {} : { task, search, lane };
    return {
      // A search of the whole queue takes too long to be repeated.
      ...(whole && data.messages ? { queues: ["queues"] } : { messages: ["messages", { queue, state, ...filter, cursor, whole }] }),
      stats: ["queues/stats", { queue }],
      activity: ["queues/activity", { queue, period }],
      lanes: ["queues/lanes", { queue }],
      counts: ["queues/counts", { queue, state: state === "claimed" ? null : state, ...filter, by }],
      workers: ["workers"],
    };
  },
  render(page) {
    const { queue: name, state = "ready", task, search, lane } = page.params;
    const depth = page.depths.find((each) => each.queue === name) ?? { queue: name, ready: 0, blocked: 0, delayed: 0, running: 0 };
    const first = { cursor: null, whole: null };
    const tab = ([key, label]) => [tabTitle(depth, key, label), page.url({ state: key, ...first }), key === state];
    const canSearch = state !== "claimed" && page.errors.counts?.status !== 501;
    return [
      card(null, [
        h("div.heading", h("div.inline", h("h2.clip", name), status(page, depth)), actions(page, depth)),
        h("dl.facts", Object.entries(FIGURES).map(([title, show]) => h("div", h("dt", title), h("dd", figure(page, name, show))))),
      ]),
      h("div.columns", depthChart(page), breakdown(page)),
      lanes(page),
      pausedLanes(page),
      h(
        "div.toolbar",
        tabs(Object.entries(STATES).map(tab)),
        canSearch && searchBox("Search words, or argument=value", search, (words) => page.change({ search: words, ...first })),
        canSearch && laneBox(lane, (key) => page.change({ lane: key, ...first })),
        canSearch && task && h("a.chip", { href: page.url({ task: null, ...first }), title: "Show all tasks" }, `${task} ×`),
        depth.failed > 0 && h("a", { href: url("failures", { queue: name, lane }) }, count(depth.failed, "failure")),
        h("a.end", { href: url("tasks", { queue: name }) }, "Finished tasks of this queue"),
      ),
      canSearch && bulkActions(page, state),
      listing(page, depth, state),
    ];
  },
};
