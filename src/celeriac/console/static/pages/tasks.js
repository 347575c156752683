import { now } from "../api.js";
import { h } from "../dom.js";
import { dateTime, duration } from "../format.js";
import { retryButton } from "../letters.js";
import { sendButton } from "../send.js";
import { AGES, card, empty, filterBox, historyHint, queueLink, searchBox, select, stateBadge, stateStyle, table, tabs, taskCell, time, url } from "../widgets.js";

const STATES = ["SUCCESS", "FAILURE", "RETRY", "INTERRUPTED", "REVOKED"];

const COLUMNS = [
  { title: "State", width: 132, cell: (run) => stateBadge(run.state) },
  { title: "Task", cell: taskCell },
  {
    title: "Result",
    cell: (run) => h("div.mono.clip", { title: run.outcome, class: run.state === "SUCCESS" ? "faint" : `toned ${stateStyle(run.state)[1]}` }, run.outcome),
  },
  { title: "Queue", width: 120, cell: (run) => queueLink(run.queue) },
  { title: "Runtime", class: "number", width: 96, cell: (run) => duration(run.runtime_s) },
  { title: "Finished", class: "number", width: 124, cell: (run) => time(run.ended_at) },
];
const RELEASE = { title: "Release", width: 110, cell: (run) => h("div.clip", { title: run.release }, run.release) };

/** A field for the latest time to show, in the browser's time zone. */
function untilField({ params }, filter) {
  const at = new Date(params.until * 1000);
  const value = params.until > 0 && at.getTime() ? new Date(at - at.getTimezoneOffset() * 60000).toISOString().slice(0, 16) : null;
  const onchange = ({ target }) => {
    const until = new Date(target.value).getTime() / 1000;
    if (!target.value || until > 0) filter({ until: until || null }); // not while the year is being typed
  };
  return h("label.field", "Before", h("input", { type: "datetime-local", value, onchange }));
}

function toolbar(page) {
  const { params, info, depths } = page;
  const filter = (changes) => page.change({ ...changes, before_at: null });
  const stateTab = (label, state) => [label, page.url({ state, before_at: null }), params.state === state];
  const options = (label, values) => [["", label], ...values.map((value) => [value, value])];
  return [
    h(
      "div.toolbar",
      tabs([stateTab("All", undefined), ...STATES.map((state) => stateTab(stateStyle(state)[0], state))]),
      params.state === "FAILURE" && info.keeps_failures && !params.worker && !params.release && h("a", { href: url("failures", { task: params.name, queue: params.queue, search: params.text, age: params.age, until: params.until }) }, "Group and retry these"),
      h("span.faint.end", "Not finished: ", h("a", { href: url("workers") }, "running"), " · ", h("a", { href: url("queues") }, "waiting")),
      sendButton(page),
    ),
    h(
      "div.toolbar",
      searchBox("Search arguments, errors or key=value", params.text, (text) => filter({ text })),
      select("Task", params.name, options("All tasks", info.task_names), (name) => filter({ name })),
      select("Queue", params.queue, options("All queues", depths.map((depth) => depth.queue)), (queue) => filter({ queue })),
      select("Time", params.age, AGES, (age) => filter({ age })),
      untilField(page, filter),
      filterBox("Worker", params.worker, (worker) => filter({ worker })),
      filterBox("Release", params.release, (release) => filter({ release })),
    ),
  ];
}

export default {
  section: "tasks",
  hasMovingRows: true,
  title: () => "Tasks",
  sources: ({ params: { name, state, queue, worker, release, text, age, until, before_at } }) => ({
    runs: ["runs", { name, state, queue, worker, release, text, since_at: age && now() - age, before_at: before_at ?? until }],
  }),
  render(page) {
    const { runs, next_before_at: next, kept_ids: kept, has_history: hasHistory } = page.data.runs;
    const canRetry = (run) => run.state === "FAILURE" && kept.includes(run.id);
    const retry = { title: "", class: "number", width: 84, cell: (run) => canRetry(run) && retryButton(page, { ids: [run.id] }) };
    let content = table([...COLUMNS, runs.some((run) => run.release) && RELEASE, !page.info.read_only && kept.length > 0 && retry], runs, (run) => `${run.id} ${run.ended_at}`);
    if (!runs.length && next) content = empty("Nothing found so far", `The search has gone back to ${dateTime(next)}. Choose Older to go on.`);
    else if (!runs.length && hasHistory) content = empty("No runs match");
    else if (!runs.length) content = empty("No runs have been recorded", historyHint());
    const pager = [
      page.params.before_at && h("a.button", { href: page.url({ before_at: null }) }, "Newest"),
      next && h("a.button", { href: page.url({ before_at: next }) }, "Older"),
    ];
    return [toolbar(page), card(null, content), h("div.actions", pager)];
  },
};
