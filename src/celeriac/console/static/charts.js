// Charts over time, as SVG that stretches to its box. The labels are HTML, so that they keep their size.

import { h, update } from "./dom.js";
import { clock, compact, number, sum } from "./format.js";

/** Return a round number of at least `value` that can be halved. Unless `isWhole`, it may be below 2. */
function axisTop(value, isWhole) {
  if (!isWhole && value > 0 && value < 2) return axisTop(value * 1000, false) / 1000;
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return [1, 2, 3, 4, 6, 8, 10].map((factor) => factor * unit).find((top) => top >= value && top % 2 === 0);
}

function bars(points, series, top) {
  const bases = points.map(() => 100);
  return series.map(({ tone, value }) => {
    const shapes = points.map((point, x) => {
      const height = value(point) ? Math.max(0.8, (value(point) / top) * 100) : 0;
      bases[x] -= height;
      return height ? `M${x + 0.14} ${bases[x]}h.72v${height}h-.72z` : "";
    });
    return h("path.bar", { class: tone, d: shapes.join("") });
  });
}

/** Draw one series as an area, with gaps where it was not measured. */
function area(points, { tone, value }, top) {
  const stretches = [[]];
  points.forEach((point, x) => {
    if (value(point) === null) stretches.push([]);
    else stretches.at(-1).push([x, 100 - (value(point) / top) * 100]);
  });
  return stretches.filter((stretch) => stretch.length).flatMap((stretch) => {
    const [[left, first], [last, final]] = [stretch[0], stretch.at(-1)];
    const line = `M${left} ${first}${stretch.map(([x, y]) => `L${x + 0.5} ${y}`).join("")}L${last + 1} ${final}`;
    return [h("path.area", { class: tone, d: `${line}V100H${left}z` }), h("path.line", { class: tone, d: line })];
  });
}

const tooltip = h("div.tooltip", { hidden: true });
document.body.append(tooltip);
addEventListener("hashchange", () => (tooltip.hidden = true));

function pointAt(event, points) {
  const box = event.currentTarget.getBoundingClientRect();
  return points[Math.floor(((event.clientX - box.left) / box.width) * points.length)];
}

function showTooltip(event, points, series, interval, format = number) {
  const point = pointAt(event, points);
  tooltip.hidden = !point;
  if (!point) return;
  update(tooltip, [
    h("div.faint", clock(point.at, interval)),
    series.map(({ label, tone, value }) =>
      h("div.row", h("span.key", { class: tone }, label), h("b", value(point) === null ? "–" : format(value(point)))),
    ),
  ]);
  tooltip.style.left = `${Math.min(event.clientX + 14, innerWidth - tooltip.offsetWidth - 8)}px`;
  tooltip.style.top = `${event.clientY + 14}px`;
}

/** Draw `points`, which are `interval` seconds apart. A series has a `label`, a `tone` and a function `value` of a point. `onPick` gets a clicked point.
 * Bars are stacked, and areas overlap. `format` shows values that are not counts. */
export function chart({ title, points, interval, series, kind = "bars", labels = 4, onPick, format }) {
  const heights = (point) => series.map(({ value }) => value(point));
  const top = axisTop(Math.max(...points.flatMap((point) => (kind === "area" ? heights(point) : sum(heights(point))))), !format);
  const marks = Array.from({ length: labels }, (_, index) => Math.round((index * (points.length - 1)) / (labels - 1)));
  return h(
    "div.chart",
    { class: format && "with-units" },
    h("div.y-axis", [top, top / 2, 0].map((value) => h("span", format && value ? format(value) : compact(value)))),
    h(
      "svg",
      {
        viewBox: `0 0 ${points.length} 100`,
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": title,
        onpointermove: (event) => showTooltip(event, points, series, interval, format),
        class: onPick && "pickable",
        onclick: onPick && ((event) => pointAt(event, points) && onPick(pointAt(event, points))),
        onpointerleave: () => (tooltip.hidden = true),
      },
      [0, 50, 100].map((y) => h("line.grid", { x1: 0, x2: points.length, y1: y, y2: y })),
      kind === "area" ? series.map((each) => area(points, each, top)) : bars(points, series, top),
    ),
    h("div.x-axis", marks.map((index) => h("span", clock(points[index].at, interval)))),
  );
}

export const legend = (series) => h("div.legend", series.map(({ label, tone }) => h("span.key", { class: tone }, label)));
