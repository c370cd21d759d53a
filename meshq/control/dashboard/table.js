// A sortable table that shows only its first rows until the user expands it.
import { h } from "./dom.js";
import { formatCount } from "./format.js";

const MAX_INITIAL_ROWS = 100;

// Returns a function that draws the table for a list of rows. Each column has:
// - name: its heading.
// - cell: returns the cell's content for a row.
// - sortKey (optional): returns the value to sort a row by.
// - numeric (optional): aligns the column to the right, and sorts it in descending order first.
// - wideOnly (optional): hides the column on narrow screens.
export function createTable(render, caption, columns, sortColumnName, isDescending = false) {
  let sortColumn = columns.find(({ name }) => name === sortColumnName);
  let showAll = false;
  const drawHeading = (column) => {
    const isSorted = column === sortColumn;
    const toggleSort = () => {
      isDescending = isSorted ? !isDescending : Boolean(column.numeric);
      sortColumn = column;
      render();
    };
    return h(
      "th",
      {
        scope: "col",
        class: getColumnClass(column),
        "aria-sort": isSorted ? (isDescending ? "descending" : "ascending") : null,
      },
      column.sortKey ? h("button", { type: "button", onclick: toggleSort }, column.name) : column.name,
    );
  };
  return (rows) => {
    if (sortColumn)
      rows = [...rows].sort((a, b) => compare(sortColumn.sortKey(a), sortColumn.sortKey(b)) * (isDescending ? -1 : 1));
    const visibleRows = showAll ? rows : rows.slice(0, MAX_INITIAL_ROWS);
    return h(
      "div.scroll",
      null,
      h(
        "table",
        null,
        h("caption.visually-hidden", null, caption),
        h("thead", null, h("tr", null, columns.map(drawHeading))),
        h(
          "tbody",
          null,
          visibleRows.map((row) =>
            h(
              "tr",
              { id: row.id, class: row.class },
              columns.map((column, index) => drawCell(column, index, row)),
            ),
          ),
        ),
      ),
      visibleRows.length < rows.length &&
        h(
          "button.link",
          { type: "button", onclick: () => ((showAll = true), render()) },
          `Show all ${formatCount(rows.length)}`,
        ),
    );
  };
}

const getColumnClass = ({ numeric, wideOnly }) =>
  [numeric && "numeric", wideOnly && "wide-only"].filter(Boolean).join(" ") || null;

// The first cell is the row's header.
const drawCell = (column, index, row) =>
  h(index === 0 ? "th" : "td", { class: getColumnClass(column), scope: index === 0 ? "row" : null }, column.cell(row));

// Unknown values sort before all others.
function compare(a, b) {
  if (a === b) return 0;
  if (a === null || a === undefined) return -1;
  if (b === null || b === undefined) return 1;
  return typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b;
}
