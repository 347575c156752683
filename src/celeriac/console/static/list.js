// What the lists of tasks and of workflows share: filters in the address, checked rows, and pages.
//
// Such a page has the answer of its endpoint in `page.data.list`, and the ids of the checked rows in `page.state.selected`.
// After "Select all", that has `ALL` and the ids of the rows that were unchecked since. The buttons then act on the filter,
// as those for all that match do, and spare these rows.
// A selection lasts for as long as its filter does, also from one page of the list to another.

import { get } from "./api.js";
import { h } from "./dom.js";
import { count, sentence } from "./format.js";
import { card, searchBox, select, table, toast } from "./widgets.js";

export const PAGE_SIZE = 50;
const ALL = Symbol("all that match");

export const options = (label, values) => [["", label], ...values.map((value) => [value, value])];
export const filter = (page, changes) => page.change({ ...changes, cursor: null });
export const given = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value));

/** The search, and the choice of a task's name, which is labelled `nameLabel` and begins with the option `allNames`. */
export const searchFields = (page, nameLabel, allNames) => [
  searchBox("Search words, or tenant=acme", page.params.search, (search) => filter(page, { search }), true),
  select(nameLabel, page.params.task, options(allNames, page.info.task_names), (task) => filter(page, { task })),
];

const filterOf = (name, { cursor, ...params }) => JSON.stringify([name, Object.entries(params).sort()]);

/**
 * The `state` with which a page opens after `previous`: the selection, if it is another page of the same list.
 * `earlierRows` are the checked rows of the pages that are no longer in view.
 */
export function keptSelection(previous, name, params) {
  const isSameList = previous?.state.selected && filterOf(previous.name, previous.params) === filterOf(name, params);
  if (!isSameList) return {};

  const { selected, rows = [] } = previous.state;
  return { selected, earlierRows: [...checkedOnOtherPages(previous, rows), ...rows.filter(({ id }) => selected.has(id))] };
}

/** The rows that were checked one by one, and are not among the `rows` in view. */
function checkedOnOtherPages(page, rows) {
  const { selected, earlierRows = [] } = page.state;
  return earlierRows.filter(({ id }) => selected.has(id) && !rows.some((row) => row.id === id));
}

export const isAllSelected = (page) => Boolean(page.state.selected?.has(ALL));

/** What the body of a request for all that match needs to spare the unchecked rows. */
export function exceptUnchecked(page) {
  const unchecked = isAllSelected(page) ? [...page.state.selected].filter((id) => id !== ALL) : [];
  return unchecked.length ? { unchecked } : {};
}

/** A row that the filter has only found by another of its tasks is not among all that match. */
export function checkedRows(page, rows) {
  const { selected } = page.state;
  return rows.filter((row) => (isAllSelected(page) ? !row.found_by && !selected.has(row.id) : selected.has(row.id)));
}

/** The rows that "Select all" has passed over. */
export const passedOverRows = (page, rows) => (isAllSelected(page) ? rows.filter((row) => row.found_by) : []);

/** A checkbox that replaces the selection with what `selectionAfter` returns for its new state. */
function checkbox(page, label, checked, selectionAfter) {
  const onchange = ({ target }) => {
    page.state.selected = new Set(selectionAfter(target.checked));
    page.draw();
  };
  return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
}

function checkColumn(page, rows, hasOtherPages) {
  const checkedIds = checkedRows(page, rows).map(({ id }) => id);
  const cell = ({ id, name, found_by: foundBy }) => {
    const selectionAfter = (isChecked) => {
      const staysOnFilter = isAllSelected(page) && hasOtherPages && !foundBy;
      const listed = isAllSelected(page) && !staysOnFilter ? checkedIds : [...page.state.selected];
      const others = listed.filter((each) => each !== id);
      const isListed = staysOnFilter ? !isChecked : isChecked;
      return isListed ? [...others, id] : others;
    };
    return checkbox(page, `Select ${name} ${id}`, checkedIds.includes(id), selectionAfter);
  };
  const isWhole = isAllSelected(page) && !exceptUnchecked(page).unchecked;
  return { title: checkbox(page, "Select all", isWhole, (isChecked) => (isChecked ? [ALL] : [])), class: "check", width: 40, cell };
}

function buttons(page, { rows, noun, isFiltered, actions }, hasOtherPages) {
  const { selected } = page.state;
  const all = isFiltered ? " all that match" : " all";
  if (!selected.size) return actions(null, all);

  const checked = checkedRows(page, rows);
  if (isAllSelected(page)) {
    const { unchecked } = exceptUnchecked(page);
    if (unchecked) return [h("span.faint", "All pages are selected, except the unchecked rows."), actions(null, `${all} except ${unchecked.length}`)];
    if (hasOtherPages) return [h("span.faint", "All pages are selected."), actions(null, all)];
    // If no row counts as selected, the plan for all that match says why each is left out.
    return actions(null, checked.length ? ` ${checked.length} selected` : all);
  }

  const elsewhere = checkedOnOtherPages(page, rows);
  if (elsewhere.length) {
    const both = [...elsewhere, ...checked];
    return [h("span.faint", `The selection includes ${count(elsewhere.length, "row")} of other pages.`), actions(both, ` ${both.length} selected`)];
  }

  // When the checked rows leave the list, a button for all rows must not take the place of theirs.
  if (checked.length) return [hasOtherPages && h("span.faint", "Only rows of this page are selected."), actions(checked, ` ${checked.length} selected`)];

  const onclick = () => {
    selected.clear();
    page.draw();
  };
  return [h("span.faint", `The selected ${noun}s have left this page.`), h("button", { onclick }, "Clear the selection")];
}

/**
 * The card of a list, whose rows can be checked if the user may act on them.
 * `list` has its `title`, the `noun` for a row, its `columns` and `rows`, and what it shows `whenEmpty`.
 * `actions(rows, which)` returns the buttons for the checked rows, or for all that match if `rows` is null, and `which` ends their labels.
 * `isFiltered` says whether a filter is set, and `mayHaveMore` whether there can be matches beyond this page.
 */
export function listCard(page, list) {
  const { title, columns, rows, whenEmpty, actions, mayHaveMore } = list;
  page.state.selected ??= new Set();
  page.state.rows = rows;

  const hasOtherPages = Boolean(mayHaveMore || page.params.cursor);
  const canAct = actions(rows, "").some(Boolean);
  const content = rows.length ? table([canAct && checkColumn(page, rows, hasOtherPages), ...columns], rows, (row) => row.id) : whenEmpty;
  const hasButtons = canAct && (rows.length > 0 || mayHaveMore);
  return card(hasButtons && title, content, hasButtons && h("div.actions", buttons(page, list, hasOtherPages)));
}

/** Read on until a page has a match or is the last, and open that one. Leaving the page stops it. */
async function searchFurther(page) {
  const address = location.hash;
  const [path, params] = page.view.sources(page).list;
  let found = page.data.list;
  let cursor;
  try {
    do {
      page.state.further = { ...found, examined: (page.state.further?.examined ?? 0) + (found.examined ?? 0) };
      page.draw();
      cursor = found.cursor;
      found = await get(path, { ...params, cursor });
      if (location.hash !== address) return;
    } while (found.cursor && !found[path].length && !found.unreadable); // an answer has its rows under the name of its endpoint
    page.change({ cursor });
  } catch (error) {
    toast(sentence(error.message), "bad");
    page.state.further = null;
    page.draw();
  }
}

/** The links to other pages. If the search `isPartial`, it has left a part of the list, and `howFar` describes an answer. */
export function pager(page, isPartial, howFar) {
  const { cursor } = page.data.list;
  const { further } = page.state;
  return h(
    "div.actions",
    isPartial && h("span.faint", howFar(further ?? page.data.list)),
    page.params.cursor && h("a.button", { href: page.url({ cursor: null }) }, "First page"),
    cursor && isPartial && h("button", { onclick: () => searchFurther(page), disabled: Boolean(further) }, "Search further"),
    cursor && !isPartial && h("a.button", { href: page.url({ cursor }) }, "Next page"),
  );
}
