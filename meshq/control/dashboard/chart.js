// Line charts, drawn with uPlot (vendor/), and sparklines of the recent history. An unknown value leaves a gap.
import { live } from "./live.js";
import { h } from "./dom.js";
import { TIME_FORMAT, formatCount, formatRate } from "./format.js";

const MIN_TIME_SPAN_MS = 60000;
const CHART_HEIGHT = 170; // in pixels, including the axes
const LINE_STYLES = [{ colour: "--link" }, { colour: "--warning", dash: [5, 4] }];
const INTEGER_TICK_STEPS = [0, 1, 2, 3, 4, 5, 6, 7, 8].flatMap((power) => [1, 2, 5].map((step) => step * 10 ** power));
const TICK_FORMAT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const timeSpanMs = () => Math.max(MIN_TIME_SPAN_MS, live.at - (live.times[0] ?? live.at));

function buildPathData(values, width, height, maxValue) {
  const startMs = live.at - timeSpanMs();
  let pathData = "";
  let previous = null;
  values.forEach((value, index) => {
    if (value !== null) {
      const x = ((live.times[index] - startMs) / timeSpanMs()) * width;
      const y = height - 1 - (value / maxValue) * (height - 2);
      pathData += `${previous === null ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
    }
    previous = value;
  });
  return pathData;
}

// The number of queued messages. It is plain SVG, because a table can have hundreds of sparklines, and it is hidden from
// screen readers, because the adjacent cells have the numbers.
export function sparkline(topic) {
  const values = live.history.get(topic)?.waiting ?? [];
  return h(
    "svg.sparkline",
    { viewBox: "0 0 120 24", width: 120, height: 24, "aria-hidden": "true" },
    h("path", { d: buildPathData(values, 120, 24, Math.max(1, ...values)) }),
  );
}

// Returns the sum of `field` over `topics` at each sample time, or null where no value is known.
function sumSeries(field, topics) {
  const seriesByTopic = topics.map((topic) => live.history.get(topic)?.[field] ?? []);
  return live.times.map((_, index) => {
    const knownValues = seriesByTopic
      .map((values) => values[index])
      .filter((value) => value !== null && value !== undefined);
    return knownValues.length ? knownValues.reduce((sum, value) => sum + value, 0) : null;
  });
}

export const queueCharts = (topics) =>
  h(
    "div.charts",
    null,
    lineChart({ title: "Backlog", unit: "Messages", isCount: true, series: { Queued: sumSeries("waiting", topics) } }),
    lineChart({
      title: "Throughput",
      unit: "Messages/s",
      series: { "In/s": sumSeries("inRate", topics), "Out/s": sumSeries("outRate", topics) },
    }),
  );

// `model` has:
// - title: the caption, which must be unique on the page.
// - unit: the label of the y axis.
// - series: maps each line's label to its values, one for each sample time.
// - isCount (optional): the values are integers.
// - isStepped (optional): each value holds until the next sample.
export const lineChart = (model) =>
  h(
    "div.chart",
    { id: `chart-${model.title.replaceAll(" ", "-")}`, role: "group", "aria-label": model.title },
    h("p", null, model.title),
    h("line-chart", { model }),
  );

// Keeps one uPlot instance, and with it the cursor, while the page is patched around it.
class LineChartElement extends HTMLElement {
  #model;
  #plot = null;
  #resizeObserver = new ResizeObserver(() => this.#plot.setSize({ width: this.clientWidth, height: CHART_HEIGHT }));

  get model() {
    return this.#model;
  }

  set model(model) {
    this.#model = model;
    this.#plot?.setData(this.#buildData());
  }

  connectedCallback() {
    this.#plot = new uPlot(buildOptions(this, this.#model), this.#buildData(), this);
    this.#resizeObserver.observe(this);
  }

  disconnectedCallback() {
    this.#resizeObserver.disconnect();
    this.#plot.destroy();
    this.#plot = null;
  }

  repaint() {
    this.#plot.redraw(false);
  }

  #buildData() {
    return [[...live.times], ...Object.values(this.#model.series)];
  }
}

customElements.define("line-chart", LineChartElement);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  for (const chart of document.querySelectorAll("line-chart")) chart.repaint();
});

function buildOptions(element, { unit, series, isCount, isStepped }) {
  // A canvas cannot use CSS variables, so each colour is looked up whenever the chart is painted.
  const style = getComputedStyle(element);
  const colour = (variable) => () => style.getPropertyValue(variable);
  const font = `11px ${style.fontFamily}`;
  const gridLine = { stroke: colour("--divider"), width: 1 };
  const axis = {
    font,
    labelFont: font,
    labelSize: 16,
    stroke: colour("--text-muted"),
    ticks: { ...gridLine, size: 4 },
  };
  // The legend shows the values under the cursor, or else the latest ones.
  const legendValue = (format) => (plot, hoveredValue, seriesIndex, hoveredIndex) => {
    const value = hoveredIndex === null ? plot.data?.[seriesIndex].at(-1) : hoveredValue;
    return value === null || value === undefined ? "unknown" : format(value);
  };
  return {
    width: element.clientWidth,
    height: CHART_HEIGHT,
    ms: 1,
    padding: [10, 28, 0, 0], // leaves space for the outermost tick labels
    cursor: { y: false, drag: { x: false, y: false } },
    legend: { markers: { width: 0 } }, // style.css draws them
    scales: {
      x: { range: () => [live.at - timeSpanMs(), live.at] },
      y: { range: (plot, min, max) => [0, Math.max(1, max * 1.1)] },
    },
    axes: [
      {
        ...axis,
        label: "Time",
        size: 24,
        space: 80,
        grid: { show: false },
        values: (plot, ticks) => ticks.map(TIME_FORMAT.format),
      },
      {
        ...axis,
        label: unit,
        size: 44,
        space: 22,
        grid: gridLine,
        values: (plot, ticks) => ticks.map(TICK_FORMAT.format),
        ...(isCount && { incrs: INTEGER_TICK_STEPS }),
      },
    ],
    series: [
      { label: "Time", value: legendValue(TIME_FORMAT.format) },
      ...Object.keys(series).map((label, index) => ({
        label,
        class: `line${index}`,
        value: legendValue(isCount ? formatCount : formatRate),
        stroke: colour(LINE_STYLES[index].colour),
        dash: LINE_STYLES[index].dash,
        width: 1.5,
        points: { show: false },
        ...(isStepped && { paths: uPlot.paths.stepped({ align: 1 }) }),
      })),
    ],
  };
}
