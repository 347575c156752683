// What an action on all matching tasks applies to. It is read from the request, because the page's fields may have changed since.

import { h } from "./dom.js";
import { dateTime } from "./format.js";

/** The tabs that a task can enter after it was sent, without a time by which an action could leave it out on every broker. */
const CHANGING_TABS = {
  ready: { label: "Waiting", entering: "becomes due" },
  delayed: { label: "Delayed", entering: "is delayed" },
  running: { label: "Running", entering: "starts" },
  suspended: { label: "Suspended", entering: "is suspended" },
};

function groupName(page, id) {
  const group = page.data.groups?.groups.find((each) => each.id === id);
  if (!group) return id;
  return group.is_mixed ? "Various errors" : `${group.task}: ${group.error.exception || group.error.text}`;
}

/** The filter in the body of a request, and whether the number of its tasks can grow. Nothing for a request with ids. */
export function scopeOf(page, { queue, match }) {
  if (!match) return null;
  const changing = CHANGING_TABS[match.tab ?? match.state];
  const fields = {
    Tab: changing?.label ?? (match.parked ? "Parked" : "Failed"),
    Queue: queue ?? match.queue ?? "All queues",
    Task: match.task ?? (!match.group && "All tasks"),
    Search: match.search,
    Error: match.error,
    Group: match.group && groupName(page, match.group),
    From: match.since && dateTime(match.since),
    Before: match.until && dateTime(match.until),
  };
  return [
    h("dl.facts", Object.entries(fields).map(([name, value]) => value && h("div", h("dt", name), h("dd", value)))),
    changing && h("p", `The number can still change: a matching task that ${changing.entering} before the action ends may be included.`),
  ];
}
