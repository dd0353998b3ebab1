// Time series charts of the traffic samples, drawn by uPlot.

import { el, muted, panel } from "./dom.js";
import { NONE, time } from "./format.js";
import { samples } from "./traffic.js";

const HEIGHT = 170;
const MIN_SPAN_SECONDS = 60;

const cssColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

/** Returns a uPlot range from zero to 10% above the highest value, or to fallback if that value is zero. */
const fromZero = (fallback) => (_, __, highest) => [0, 1.1 * highest || fallback];

/** Rounds a value to a power of ten, using Math.floor or Math.ceil as round. */
const powerOfTen = (round, value) => 10 ** round(Math.log10(value));

/** The kinds of vertical axis, as uPlot's options for a scale and an axis. */
export const SCALES = {
  linear: { y: { range: fromZero(1) } },
  fraction: { y: { range: [0, 1] } },
  bytes: { y: { range: fromZero(2 ** 20) }, axis: { incrs: Array.from({ length: 50 }, (_, i) => 2 ** i) } },
  logarithmic: {
    y: {
      distr: 3, // uPlot's code for a logarithmic scale
      range: (_, low, high) => [powerOfTen(Math.floor, low || 1e-5), powerOfTen(Math.ceil, 1.1 * high || 1e-2)],
    },
    axis: {
      filter: (_, ticks) => ticks,
      splits: (_, __, low, high) =>
        Array.from({ length: Math.round(Math.log10(high / low)) + 1 }, (_, i) => low * 10 ** i),
    },
  },
};

/** Returns the indexes of the values that have no neighbor. A line cannot show them, so they are drawn as dots. */
function isolatedPoints(plot, series) {
  const values = plot.data[series];
  const has = (i) => Number.isFinite(values[i]);
  return [...values.keys()].filter((i) => has(i) && !has(i - 1) && !has(i + 1));
}

/** Chart is a panel with a chart that follows its width. The caller must close it. */
export class Chart {
  element;

  #series;
  #plot;
  #resizing;
  #lastDrawn;

  /**
   * @param format formats a value
   * @param formatTick formats a value on the axis; by default like format
   * @param scale one of SCALES
   * @param series one [label, CSS color variable, (deltas, length) => value] per line; see samples in traffic.js
   */
  constructor({ title, subtitle, format, formatTick = format, scale = SCALES.linear, series }) {
    const frame = el("div.chart");
    this.element = panel([title, muted(subtitle)], frame);
    this.#series = series;

    const line = { stroke: () => cssColor("line"), width: 1 };
    const axis = {
      stroke: () => cssColor("muted"),
      font: "11px system-ui, sans-serif",
      grid: line,
      ticks: { show: false },
    };
    const options = {
      width: 300,
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      cursor: { y: false, drag: { x: false }, sync: { key: "traffic" } },
      scales: {
        x: { range: (_, first, last) => [Math.min(first, last - MIN_SPAN_SECONDS), last] },
        y: scale.y,
      },
      axes: [
        { ...axis, size: 24, space: 80, values: (_, ticks) => ticks.map((t) => time(1000 * t).slice(-8)) },
        { ...axis, ...scale.axis, size: 68, values: (_, ticks) => ticks.map(formatTick) },
      ],
      legend: { markers: { width: 0, fill: (_, i) => cssColor(series[i - 1]?.[1]) } },
      series: [
        {},
        ...series.map(([label, color]) => ({
          label,
          stroke: () => cssColor(color),
          width: 1.75,

          // Without a cursor, the legend shows the latest value.
          value(plot, value, i, cursorIndex) {
            const shown = cursorIndex === null ? plot.data[i].at(-1) : value;
            return Number.isFinite(shown) ? format(shown) : NONE;
          },
          points: { show: false, filter: isolatedPoints, size: 5, fill: () => cssColor(color) },
        })),
      ],
    };

    this.#plot = new uPlot(options, this.#data(), frame);
    this.#resizing = new ResizeObserver(() => requestAnimationFrame(() => this.#fit(frame.clientWidth)));
    this.#resizing.observe(frame);
  }

  #fit(width) {
    if (width > 0 && width !== this.#plot.width) {
      this.#plot.setSize({ width, height: HEIGHT });
    }
  }

  /** Returns the samples in uPlot's format: the times, and then the values of each series. */
  #data() {
    const point = (pick, { deltas, intervalSeconds }) => {
      const value = deltas && pick(deltas, intervalSeconds);
      return Number.isFinite(value) ? value : null;
    };
    return [
      samples.map((sample) => sample.at),
      ...this.#series.map(([, , pick]) => samples.map((s) => point(pick, s))),
    ];
  }

  /** Draws the samples, if there is a new one. */
  render() {
    if (this.#lastDrawn !== samples.at(-1)) {
      this.#lastDrawn = samples.at(-1);
      this.#plot.setData(this.#data());
    }
  }

  close() {
    this.#resizing.disconnect();
    this.#plot.destroy();
  }
}
