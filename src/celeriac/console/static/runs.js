// What one run of a task has left: its log lines, and the frames of its error.

import { h } from "./dom.js";
import { clock, count, dateTime } from "./format.js";

export function logLines(log) {
  const dropped = log[0].number - 1;
  const lines = log.map(({ at, level, text }) => h("p", h("span.faint", { title: dateTime(at) }, `${clock(at, 1)} ${level}`), h("span", text)));
  return h("div.log", h("div", dropped > 0 && h("p.faint", `${count(dropped, "earlier line")} not kept`), lines));
}

const frameLine = ({ file, line, function: name, source }) =>
  h("li", h("span.faint", { title: file }, `${file.split(/[\\/]/).slice(-2).join("/")}:${line} in ${name}`), source && h("span", source));

/** The application's frames of an error. The others are in the whole traceback, which is folded. */
export const frames = ({ frames: own, traceback }) => [
  own.length > 0 && h("ol.frames.mono", own.map(frameLine)),
  traceback && h("details.whole-traceback", h("summary", "Whole traceback"), h("pre", traceback)),
];
