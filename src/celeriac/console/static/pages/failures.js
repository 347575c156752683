import { now } from "../api.js";
import { unreadableNotice } from "../bulk.js";
import { h } from "../dom.js";
import { count, dateTime, number, sentence } from "../format.js";
import { deleteButton, letterTable, retryButton, selectionButtons } from "../letters.js";
import { AGES, badge, card, empty, laneBox, searchBox, select, time, url } from "../widgets.js";

/** The filter of the page, as the endpoints take it. */
function matchOf({ task, error, group, queue, search, lane, age, since, until }) {
  return { task, error, group, queue, search, lane, since: age ? now() - age : since && Number(since), until: until && Number(until) };
}

function toolbar(page) {
  const { params, info, depths } = page;
  const filter = (changes) => page.change({ ...changes, page_until: null });
  const options = (label, values) => [["", label], ...values.map((value) => [value, value])];
  const errors = new Set(page.data.failures?.groups.map((group) => group.error.exception).filter(Boolean));
  const period = [params.since && `from ${dateTime(params.since)}`, params.until && `until ${dateTime(params.until)}`].filter(Boolean).join(" ");
  return h(
    "div.toolbar",
    searchBox("Search words, or argument=value", params.search, (search) => filter({ search })),
    laneBox(params.lane, (lane) => filter({ lane })),
    select("Task", params.task, options("All tasks", info.task_names), (task) => filter({ task })),
    select("Error", params.error, options("All errors", [...errors].sort()), (error) => filter({ error })),
    select("Queue", params.queue, options("All queues", depths.map((depth) => depth.queue)), (queue) => filter({ queue })),
    select("Time", period ? "period" : params.age, period ? [...AGES, ["period", period]] : AGES, (age) => filter({ age, since: null, until: null })),
    params.group && h("a.button", { href: page.url({ group: null, page_until: null }) }, "All groups"),
  );
}

function groupRow(page, group) {
  const { id, error } = group;
  const isPartial = page.data.failures.partial.includes(id);
  return h(
    "div.failure-group",
    { "data-key": id },
    h("b.size", number(group.count), isPartial && "+"),
    h(
      "div.what",
      h(
        "div",
        h("a.name", { href: page.url({ group: id, page_until: null }) }, group.is_mixed && "Various errors, such as ", group.task),
        !group.failed && [" ", badge("Dead letters", "bad")],
      ),
      h("div.mono.toned.bad.two-lines", { title: error.text }, [error.exception, error.text].filter(Boolean).join(": ")),
      error.line && h("div.mono.faint", error.line),
      h("div.faint", "First ", time(group.first_at), ", last ", time(group.last_at), error.worker && ` on ${error.worker}`, " · ", h("a", { href: url("task", { id: group.example_id }) }, "Example")),
    ),
    h("div.actions", retryButton(page, { match: { ...matchOf(page.params), group: id } })),
  );
}

export default {
  section: "failures",
  hasMovingRows: true,
  showsErrors: true,
  title: () => "Failures",
  sources: ({ params }) => ({ failures: ["failures", { ...matchOf(params), page_until: params.page_until }] }),
  render(page) {
    if (!page.data.failures) {
      const title = page.info.keeps_failures ? "The failures cannot be listed" : "This page is not available";
      return [page.info.keeps_failures && toolbar(page), card(null, empty(title, sentence(page.errors.failures.message)))];
    }
    const { groups, partial, totals, unreadable, tasks, next_until: next, is_on: isOn } = page.data.failures;
    const match = matchOf(page.params);
    const isFiltered = Object.values(match).some(Boolean);
    const suffix = isFiltered ? " all that match" : " all";
    const total = groups.reduce((sum, group) => sum + group.count, 0);
    const size = `${partial.length ? "at least " : ""}${count(total, "task")} in ${count(groups.length, "group")}`;
    const none = isFiltered
      ? empty(partial.length ? "Nothing found so far" : "No failures match")
      : empty("There are no failures", isOn ? "A task that has finally failed is kept here, so that you can retry it." : ["Set ", h("code", "task_keep_failures = True"), " to keep failed tasks."]);
    const pager = [
      page.params.page_until && h("a.button", { href: page.url({ page_until: null }) }, "Newest"),
      next && h("a.button", { href: page.url({ page_until: next }) }, "Older"),
    ];
    return [
      toolbar(page),
      totals.dropped > 0 && h("div.notice.warn", h("b", `Dropped so far for lack of room: ${number(totals.dropped)}. `), "The limits are set by ", h("code", "task_failure_count_max"), " and ", h("code", "task_failure_bytes_max"), "."),
      unreadableNotice(unreadable),
      partial.length > 0 && h("div.notice.busy", "Only the newest failures of large groups were searched. Retry and Delete search all of them, and show the exact number first."),
      card(
        ["Groups", h("span.faint", size)],
        groups.length ? groups.map((group) => groupRow(page, group)) : none,
        (groups.length > 0 || partial.length > 0) && h("div.actions", retryButton(page, { match }, suffix), deleteButton(page, { match }, suffix)),
      ),
      tasks.length > 0 && card("Tasks", letterTable(page, tasks), h("div.actions", selectionButtons(page, tasks))),
      h("div.actions", pager),
    ];
  },
};
