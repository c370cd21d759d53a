// Selects the part of a large service graph to draw: one node, the focus, with its neighbours on either side. Even the
// 40 busiest services of a large mesh have too many edges to follow.
import { getHealth } from "./problems.js";

const NEIGHBOURS_PER_SIDE = 8;

// Sorts the names of nodes: those with problems come first, then those with the most traffic on `edges`.
export function rankNodes(names, edges) {
  const rates = new Map();
  for (const { from, to, rate } of edges) {
    for (const name of [from, to]) rates.set(name, (rates.get(name) ?? 0) + (rate ?? 0));
  }
  const getSeverity = (name) => ["warning", "bad"].indexOf(getHealth(name));
  return [...new Set(names)].sort(
    (a, b) => getSeverity(b) - getSeverity(a) || (rates.get(b) ?? 0) - (rates.get(a) ?? 0),
  );
}

// Returns {nodes, edges, sources, targets}. The last two describe the neighbours on each side, as `selectPage` does, and
// `pages` has their page numbers under the same keys. A neighbour keeps only the rows to which an edge leads.
export function selectNeighbourhood(graph, focus, pages) {
  const incoming = graph.edges.filter(({ from, to }) => to === focus && from !== focus);
  const outgoing = graph.edges.filter(({ from, to }) => from === focus && to !== focus);
  const sourceNames = incoming.map(({ from }) => from);
  const targetNames = outgoing.map(({ to }) => to);
  const sources = selectPage(rankNodes(sourceNames, incoming), pages.sources);
  const targets = selectPage(rankNodes(targetNames, outgoing), pages.targets);
  const edges = [
    ...incoming.filter(({ from }) => sources.names.includes(from)),
    ...outgoing.filter(({ to }) => targets.names.includes(to)),
  ];
  const names = new Set([focus, ...sources.names, ...targets.names]);
  const isRowShown = (name, row) => name === focus || edges.some(({ to, rowKey }) => to === name && rowKey === row.key);
  const nodes = graph.nodes
    .filter(({ name }) => names.has(name))
    .map((node) => ({ ...node, rows: node.rows.filter((row) => isRowShown(node.name, row)) }));
  return { nodes, edges, sources, targets };
}

// Returns {names, start, total} for one page. The first page follows the last.
function selectPage(names, page) {
  const pageCount = Math.max(1, Math.ceil(names.length / NEIGHBOURS_PER_SIDE));
  const start = (page % pageCount) * NEIGHBOURS_PER_SIDE;
  return { names: names.slice(start, start + NEIGHBOURS_PER_SIDE), start, total: names.length };
}
