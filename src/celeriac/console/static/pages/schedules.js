import { h } from "../dom.js";
import { callArguments, dateTime, relative } from "../format.js";
import { action, amount, badge, card, empty, table, time, url } from "../widgets.js";

function entryCell(entry) {
  const error = entry.error && h("div.toned.bad", entry.error);
  if (!entry.task) return [h("b.clip", entry.name), error];
  const call = `${entry.task}(${callArguments(entry)})`;
  return [h("b.clip", entry.name), h("a.mono.faint.clip", { href: url("tasks", { name: entry.task }), title: call }, call), error];
}

function nextRuns({ next_runs_at: [next, ...later] }) {
  if (!next) return "–";
  const then = later.map((at) => relative(at)).join(", ");
  return [time(next), then && h("div.faint.clip", { title: later.map(dateTime).join("\n") }, `then ${then}`)];
}

function actions(page, { name, paused, task }) {
  const [label, path, done] = paused ? ["Resume", "schedules/resume", "resumed"] : ["Pause", "schedules/pause", "paused"];
  return task && h(
    "div.actions",
    action(page, "Run now", {
      path: "schedules/trigger",
      body: { name },
      done: ({ id }) => [`${name} was sent. `, h("a", { href: url("task", { id }) }, "Open the task")],
    }),
    action(page, label, { path, body: { name }, done: () => `${name} was ${done}.` }),
  );
}

export default {
  section: "schedules",
  title: () => "Schedules",
  sources: () => ({ schedules: ["schedules"] }),
  render(page) {
    const { schedules, scheduler } = page.data.schedules;
    const lastRun = ({ last_run_at: at, last_task_id: id }) => (id ? h("a", { href: url("task", { id }) }, time(at)) : time(at));
    const columns = [
      { title: "Name", cell: entryCell },
      { title: "Schedule", width: 200, cell: ({ schedule }) => h("div.mono.clip", { title: schedule }, schedule) },
      { title: "Status", width: 104, cell: ({ task, paused }) => (!task ? badge("Invalid", "bad") : paused ? badge("Paused", "warn") : badge("Active", "good")) },
      { title: "Next runs", width: 220, cell: nextRuns },
      { title: "Last run", width: 116, cell: lastRun },
      { title: "Runs", class: "number", width: 72, cell: ({ runs }) => amount(runs ?? 0) },
      !page.info.read_only && { title: "", width: 200, cell: (entry) => actions(page, entry) },
    ];
    const none = empty("There are no periodic tasks", "Add them to ", h("code", "beat_schedule"), ", or with ", h("code", "celeriac schedule add"), ".");
    return [
      scheduler && h("div.notice.warn", `The scheduler is ${scheduler}. Only the default scheduler uses the entries and runs shown here.`),
      card(null, schedules.length ? table(columns, schedules, (entry) => entry.name) : none),
      schedules.length > 0 && h("p.faint", "Tasks are sent on time only while ", h("code", "celeriac beat"), " or a worker with ", h("code", "-B"), " is running."),
    ];
  },
};
