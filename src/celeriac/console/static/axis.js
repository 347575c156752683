// The time axis of a timeline.
//
// On a linear axis, a wait of two days would leave a step of two seconds less than a pixel. A stretch of time in which
// the workflow only waits is therefore shortened, if it is long both in itself and beside the rest.

import { sum } from "./format.js";

const WORK_KINDS = ["step", "loop", "attempt"];
const WAIT_S_MIN = 60;
/** The members of a call are working, so a call is shortened only if it is much longer. */
const CALL_S_MIN = 3600;
/** A stretch is shortened if it is this many times as long as all that are drawn to scale. */
const LONG_FACTOR = 3;
const SHORTENED_SHARE = 0.18;
const ALL_SHORTENED_SHARE_MAX = 0.5;

/** Divide the time of the rows at each start and end. Each stretch has the length from which it may be shortened. */
function stretchesOf(rows, endOf) {
  const times = [...new Set(rows.flatMap((row) => [row.started_at, endOf(row)]))].sort((a, b) => a - b);
  return times.slice(1).map((to, index) => {
    const from = times[index];
    const active = rows.filter((row) => row.started_at < to && endOf(row) > from);
    // A step that was retried has spent most of its time waiting for that.
    const isWork = active.some((row) => WORK_KINDS.includes(row.kind) && row.state !== "SUSPENDED" && !row.marks.length);
    const isCall = active.some((row) => row.kind === "call");
    const shortenedFrom = isCall ? CALL_S_MIN : WAIT_S_MIN;
    return { from, to, seconds: to - from, mayBeShortened: !isWork && to - from > shortenedFrom };
  });
}

function shortenLongWaits(stretches) {
  const waits = stretches.filter((each) => each.mayBeShortened).sort((a, b) => a.seconds - b.seconds);
  let toScale = sum(stretches.filter((each) => !each.mayBeShortened).map((each) => each.seconds));
  for (const wait of waits) {
    wait.isShortened = wait.seconds > LONG_FACTOR * toScale;
    if (!wait.isShortened) toScale += wait.seconds;
  }
}

/** Join neighbouring stretches that are drawn to scale. */
function joined(stretches) {
  const segments = [];
  for (const { from, to, isShortened } of stretches) {
    const last = segments.at(-1);
    if (last && !last.isShortened && !isShortened) last.to = to;
    else segments.push({ from, to, isShortened });
  }
  return segments;
}

/**
 * Return the axis for some rows: its `segments`, and `positionOf`, which gives the position of a time from 0 to 1.
 * A segment has the times `from` and `to`, the position `left`, a `width`, and `isShortened`.
 */
export function timeAxis(rows, endOf) {
  const stretches = stretchesOf(rows.filter((row) => row.started_at !== null), endOf);
  shortenLongWaits(stretches);
  const segments = joined(stretches);

  const shortenedCount = segments.filter((each) => each.isShortened).length;
  const toScale = sum(segments.filter((each) => !each.isShortened).map((each) => each.to - each.from));
  const shortenedShare = toScale ? Math.min(SHORTENED_SHARE * shortenedCount, ALL_SHORTENED_SHARE_MAX) : 1;
  let left = 0;
  for (const segment of segments) {
    const scaledWidth = ((segment.to - segment.from) / toScale) * (1 - shortenedShare);
    segment.left = left;
    segment.width = segment.isShortened ? shortenedShare / shortenedCount : scaledWidth;
    left += segment.width;
  }

  const positionOf = (at) => {
    const segment = segments.findLast((each) => each.from <= at);
    if (!segment) return 0;
    return segment.left + segment.width * Math.min(1, (at - segment.from) / (segment.to - segment.from));
  };
  return { segments, positionOf };
}
