// A table that sorts by its columns and shows the first rows only, until all are wanted.
import { h } from "./dom.js";
import { count } from "./format.js";

const FIRST = 100;

// `columns`: [{name, words, key: row -> what to sort by, cell: row -> content, number, wide}]; `wide` ones are left out on narrow screens.
export function table(render, caption, columns, sorted, down = false) {
  let by = columns.find(({ name }) => name === sorted);
  let all = false;
  const head = (column) => {
    const here = column === by;
    const turn = () => {
      down = here ? !down : Boolean(column.number);
      by = column;
      render();
    };
    return h(
      "th",
      { scope: "col", class: style(column), "aria-sort": here ? (down ? "descending" : "ascending") : null },
      column.key ? h("button", { type: "button", onclick: turn }, column.name) : column.name,
    );
  };
  return (rows) => {
    if (by) rows = [...rows].sort((a, b) => compare(by.key(a), by.key(b)) * (down ? -1 : 1));
    const shown = all ? rows : rows.slice(0, FIRST);
    return h(
      "div.scroll",
      null,
      h(
        "table",
        null,
        h("caption.unseen", null, caption),
        h("thead", null, h("tr", null, columns.map(head))),
        h("tbody", null, shown.map((row) => h("tr", { id: row.id, class: row.class }, columns.map((column, place) => cell(column, place, row))))),
      ),
      shown.length < rows.length && h("button.link", { type: "button", onclick: () => ((all = true), render()) }, `Show all ${count(rows.length)}`),
    );
  };
}

const style = ({ number, wide }) => [number && "number", wide && "wide"].filter(Boolean).join(" ") || null;

const cell = (column, place, row) => h(place === 0 && column.head !== false ? "th" : "td", { class: style(column), scope: place === 0 && column.head !== false ? "row" : null }, column.cell(row));

// Unknown is less than everything.
function compare(a, b) {
  if (a === b) return 0;
  if (a === null || a === undefined) return -1;
  if (b === null || b === undefined) return 1;
  return typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b;
}
