// A workflow as a graph. The server gives each node its column; rows are chosen here.

import { h } from "./dom.js";
import { duration, number, sum } from "./format.js";
import { stateStyle, url } from "./widgets.js";

const [WIDTH, HEIGHT, GAP_X, GAP_Y] = [184, 48, 56, 10];

/** Return the corner of each node by id. A column is sorted by the rows of the nodes that lead to it, and centred. */
function place(nodes) {
  const columns = [];
  for (const node of nodes) (columns[node.column] ??= []).push(node);
  const rows = Math.max(...columns.flatMap((column) => column.length));
  const corners = new Map();
  const meanY = (node) => sum(node.after.map((id) => corners.get(id)?.y)) / (node.after.length || 1);
  columns.forEach((column, index) => {
    column.sort((a, b) => meanY(a) - meanY(b));
    column.forEach((node, row) => {
      corners.set(node.id, { x: index * (WIDTH + GAP_X), y: (row + (rows - column.length) / 2) * (HEIGHT + GAP_Y) });
    });
  });
  return { corners, width: columns.length * (WIDTH + GAP_X) - GAP_X, height: rows * (HEIGHT + GAP_Y) - GAP_Y };
}

function edge(from, to) {
  const [x1, y1, x2, y2] = [from.x + WIDTH, from.y + HEIGHT / 2, to.x, to.y + HEIGHT / 2];
  const bend = x2 - GAP_X / 2 - 3;
  return h("path.edge", { d: `M${x1} ${y1}H${x2 - GAP_X}C${bend} ${y1} ${bend} ${y2} ${x2 - 7} ${y2}H${x2 - 1}m-5 -4l5 4l-5 4` });
}

function box(node, corner, currentId, failedIds) {
  const style = { left: `${corner.x}px`, top: `${corner.y}px`, width: `${WIDTH}px`, height: `${HEIGHT}px` };
  const folded = Object.entries(node.folded);
  if (folded.length) {
    const states = folded.map(([state, count]) => `${number(count)} ${stateStyle(state)[0].toLowerCase()}`).join(", ");
    return h("div.node.folded", { style, title: states }, h("b.clip", `${number(sum(Object.values(node.folded)))} more`), h("span.clip", states));
  }
  // A failure is stored for the later steps too.
  const isSkipped = node.state === "FAILURE" && failedIds.length > 0 && node.runtime_s === null && !failedIds.includes(node.id);
  const [label, tone] = isSkipped ? ["Failed without running", "muted"] : stateStyle(node.state);
  return h(
    "a.node",
    { class: tone, style, href: url("task", { id: node.id }), title: `${node.name} ${node.id}`, "aria-current": node.id === currentId && "true", "data-failed": node.id === failedIds[0] },
    h("b.name.clip", node.name || node.id),
    h("span.clip", label, node.runtime_s !== null && ["SUCCESS", "FAILURE"].includes(node.state) && h("i", ` · ${duration(node.runtime_s)}`)),
  );
}

export function graph(nodes, currentId, failedIds) {
  const { corners, width, height } = place(nodes);
  const edges = nodes.flatMap((node) => node.after.map((id) => edge(corners.get(id), corners.get(node.id))));
  return h(
    "div.graph",
    h(
      "div.canvas",
      { style: { width: `${width}px`, height: `${height}px` } },
      h("svg", { width, height, "aria-hidden": "true" }, edges),
      nodes.map((node) => box(node, corners.get(node.id), currentId, failedIds)),
    ),
  );
}
