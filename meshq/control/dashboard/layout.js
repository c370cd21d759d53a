// Places the services of the picture: callers left of their callees, with few crossing lines (Sugiyama's method: break
// cycles, assign columns, order each column, then align). Pure: cards and lines in, places out.

export const CARD = 224;
const GAP = 128; // between columns, where the rates are shown
const APART = 18; // between cards of a column
const LANE = 14; // the height of a line that passes through a column

// `cards`: [{name, height}], `lines`: [[caller, called], ...]. Returns {width, height, places: name -> {x, y}, ways: [[{x, y}, ...]]}, where a
// way has the points at which its line passes columns between its two ends.
export function arrange(cards, lines) {
  const heights = new Map(cards.map((card) => [card.name, card.height]));
  const forward = withoutCircles([...heights.keys()], lines);
  const column = columns([...heights.keys()], forward);
  const { slots, links, passing } = withLanes(column, heights, lines);
  order(slots, links);
  const y = align(slots, links);
  const x = (place) => place * (CARD + GAP);
  const places = new Map([...heights.keys()].map((name) => [name, { x: x(column.get(name)), y: y.get(name) }]));
  const ways = passing.map((lanes) => lanes.map(([lane, place]) => ({ x: x(place), y: y.get(lane) + LANE / 2 })));
  const bottom = Math.max(0, ...slots.flat().map((slot) => y.get(slot.name) + slot.height));
  return { width: x(slots.length) - GAP, height: bottom, places, ways };
}

// The lines as they count for the columns: a line that closes a cycle is reversed.
function withoutCircles(names, lines) {
  const called = new Map(names.map((name) => [name, []]));
  const callers = new Map(names.map((name) => [name, 0]));
  lines.forEach(([from, to], place) => {
    called.get(from).push([to, place]);
    callers.set(to, callers.get(to) + 1);
  });
  const forward = lines.map((line) => line);
  const state = new Map();
  const visit = (name) => {
    state.set(name, "open");
    for (const [to, place] of called.get(name)) {
      if (state.get(to) === "open") forward[place] = [to, name];
      else if (!state.has(to)) visit(to);
    }
    state.set(name, "done");
  };
  for (const name of [...names].sort((a, b) => callers.get(a) - callers.get(b))) if (!state.has(name)) visit(name);
  return forward.filter(([from, to]) => from !== to);
}

function columns(names, lines) {
  const place = new Map(names.map((name) => [name, 0]));
  for (let changed = true; changed; ) {
    changed = false;
    for (const [from, to] of lines) {
      if (place.get(to) <= place.get(from)) {
        place.set(to, place.get(from) + 1);
        changed = true;
      }
    }
  }
  // A service without callers goes next to its nearest callee.
  for (const name of names) {
    if (lines.some(([, to]) => to === name)) continue;
    const nearest = Math.min(...lines.filter(([from]) => from === name).map(([, to]) => place.get(to)));
    if (Number.isFinite(nearest)) place.set(name, nearest - 1);
  }
  return place;
}

function withLanes(column, heights, lines) {
  const slots = Array.from({ length: Math.max(0, ...column.values()) + 1 }, () => []);
  for (const [name, place] of column) slots[place].push({ name, height: heights.get(name) });
  const links = [];
  const passing = lines.map(([from, to], number) => {
    const [left, right] = column.get(from) < column.get(to) ? [from, to] : [to, from];
    const lanes = [];
    let before = left;
    for (let place = column.get(left) + 1; place < column.get(right); place++) {
      const lane = `${number}/${place}`;
      slots[place].push({ name: lane, height: LANE });
      links.push([before, lane]);
      lanes.push([lane, place]);
      before = lane;
    }
    if (from !== to) links.push([before, right]);
    return left === from ? lanes : lanes.reverse();
  });
  return { slots, links, passing };
}

function neighbours(links) {
  const found = new Map();
  for (const [one, other] of links) {
    found.set(one, [...(found.get(one) ?? []), other]);
    found.set(other, [...(found.get(other) ?? []), one]);
  }
  return (name) => found.get(name) ?? [];
}

const mean = (numbers) => numbers.reduce((sum, number) => sum + number, 0) / numbers.length;

function order(slots, links) {
  const near = neighbours(links);
  for (let sweep = 0; sweep < 8; sweep++) {
    const turn = sweep % 2 ? [...slots].reverse() : slots;
    for (const slot of turn) {
      const rank = new Map(slots.flatMap((each) => each.map(({ name }, place) => [name, place / each.length])));
      const own = new Set(slot.map(({ name }) => name));
      const wish = new Map(
        slot.map(({ name }) => {
          const others = near(name).filter((other) => !own.has(other));
          if (!near(name).length) return [name, Infinity]; // alone, below the others
          return [name, others.length ? mean(others.map((other) => rank.get(other))) : rank.get(name)];
        }),
      );
      slot.sort((a, b) => wish.get(a.name) - wish.get(b.name) || 0); // both alone: the difference is NaN
    }
  }
}

function align(slots, links) {
  const near = neighbours(links);
  const y = new Map();
  const height = new Map(slots.flat().map((slot) => [slot.name, slot.height]));
  const middle = (name) => y.get(name) + height.get(name) / 2;
  for (const slot of slots) stack(slot, () => 0, y);
  for (let sweep = 0; sweep < 12; sweep++) {
    for (const slot of sweep % 2 ? [...slots].reverse() : slots) {
      stack(slot, ({ name, height }) => (near(name).length ? mean(near(name).map(middle)) - height / 2 : y.get(name)), y);
    }
  }
  const top = Math.min(...y.values());
  for (const [name, at] of y) y.set(name, Math.round(at - top));
  return y;
}

// Places each item as near to its wish as the order and the heights allow: neighbours that would overlap form a block,
// placed at the average of their wishes.
function stack(slot, wish, y) {
  const blocks = [];
  for (const each of slot) {
    let block = { members: [each], size: each.height + APART, wishes: [wish(each)] };
    while (blocks.length && blocks.at(-1).top + blocks.at(-1).size > mean(block.wishes)) {
      const above = blocks.pop();
      block = {
        members: [...above.members, ...block.members],
        size: above.size + block.size,
        wishes: [...above.wishes, ...block.wishes.map((at) => at - above.size)],
      };
    }
    block.top = mean(block.wishes);
    blocks.push(block);
  }
  for (const { members, top } of blocks) {
    let at = top;
    for (const { name, height } of members) {
      y.set(name, at);
      at += height + APART;
    }
  }
}
