// Charts over time. Lines are labeled directly instead of in a legend, and have gaps where values are unknown. uPlot
// draws the lines and the axes, and this module draws the labels.

import { useLayoutEffect, useMemo, useRef } from "preact/hooks";
import uPlot from "uplot";

import { html } from "./components.js";
import { themeVersion } from "./theme.js";
import { formatCount, formatDuration, formatHourMinute, formatList, formatRate, formatTimeOfDay, formatTraffic } from "./format.js";

/** @typedef {import("./components.js").Severity} Severity */

/**
 * @typedef {object} ChartLine
 * @property {string} name
 * @property {number[]} values -1 if unknown
 * @property {Severity} [severity]
 * @property {boolean} [isSelected]
 */

/**
 * @typedef {object} ChartProps
 * @property {string} title
 * @property {"calls" | "bytes" | "seconds"} of
 * @property {ChartLine[]} [lines] undefined while loading
 * @property {number} start the time of the first value, in milliseconds
 * @property {number} step seconds between two values
 * @property {{ time: number, text: string }[]} [notes] what started when
 */

const HEIGHT_PX = 140;
const MARGINS_PX = { top: 9, bottom: 20, left: 54 };
/** The labels at the ends of the lines get at least this many pixels, and at most this share of the chart's width. */
const LABEL_WIDTH = { minPx: 92, maxShare: 0.4 };
const FONT = "11px Inter";
/** Minimum distance between two labels in pixels. */
const MIN_LABEL_GAP_PX = 14;
/** Number of rows in the table for screen readers. */
const MAX_ROWS = 12;
/** The shortest time that a chart spans. */
const MIN_SPAN_SECONDS = 30;

const FORMATTERS = { calls: formatRate, bytes: formatTraffic, seconds: formatDuration };
/** The ticks of the axis for durations, which is logarithmic and always the same. */
const DURATION_TICKS_SECONDS = [0.001, 0.01, 0.1, 1, 10];

/** @param {ChartProps} fullRange */
export function Chart(fullRange) {
  const props = useMemo(() => fitToData(fullRange), [fullRange]);
  const { title, of, lines = [], start, step } = props;
  const container = useRef(/** @type {HTMLDivElement | null} */ (null));
  const rendererRef = useRef(/** @type {ChartRenderer | undefined} */ (undefined));
  const seriesKey = JSON.stringify(lines.map(({ name, severity, isSelected }) => [name, severity, isSelected]));
  const currentTheme = themeVersion.value;
  // Draw it immediately, so that the layout does not jump.
  useLayoutEffect(() => {
    if (!container.current) return undefined;
    const renderer = (rendererRef.current = new ChartRenderer(container.current, props));
    return () => renderer.destroy();
  }, [seriesKey, of, currentTheme]);
  useLayoutEffect(() => rendererRef.current?.update(props), [lines, start]);
  return html`<figure class="chart">
    <div ref=${container} role="img" aria-label=${describeChart(props)}></div>
    <div class="unseen"><table aria-label=${title}>
      <thead><tr><th scope="col">Time</th>${lines.map(({ name }) => html`<th scope="col">${name}</th>`)}</tr></thead>
      <tbody>
        ${sampleIndexes(lines[0]?.values.length ?? 0).map(
          (index) => html`<tr><th scope="row">${formatChartTime(start + index * step * 1000, step)}</th>${lines.map(({ values }) => html`<td>${formatValue(of, values[index])}</td>`)}</tr>`,
        )}
      </tbody>
    </table></div>
  </figure>`;
}

/** Leave out the time before the first known value. @param {ChartProps} props @returns {ChartProps} */
function fitToData(props) {
  const { lines, start, step } = props;
  if (!lines?.[0]) return props;
  const latestFirst = lines[0].values.length - 1 - Math.ceil(MIN_SPAN_SECONDS / step);
  const firstKnown = lines.map(({ values }) => values.findIndex((value) => value >= 0)).filter((index) => index >= 0);
  const first = Math.max(0, Math.min(latestFirst, ...firstKnown));
  return { ...props, start: start + first * step * 1000, lines: lines.map((line) => ({ ...line, values: line.values.slice(first) })) };
}

/** Show seconds only if they are needed to tell two steps apart. @param {number} time @param {number} stepSeconds */
function formatChartTime(time, stepSeconds) {
  return stepSeconds < 60 ? formatTimeOfDay(time) : formatHourMinute(time);
}

/** @param {ChartProps["of"]} of @param {number} [value] */
function formatValue(of, value = -1) {
  return value < 0 ? "–" : FORMATTERS[of](value);
}

/** @param {number} length */
function sampleIndexes(length) {
  const rows = Math.min(MAX_ROWS, length);
  return Array.from({ length: rows }, (_, row) => Math.round(((row + 1) * length) / rows) - 1);
}

/** @param {ChartProps} props */
function describeChart({ title, of, lines, notes = [] }) {
  if (!lines) return `${title}: loading`;
  const now = lines.map(({ name, values }) => `${name} ${formatValue(of, values.at(-1))}`);
  const began = notes.map(({ time, text }) => `; ${text} since ${formatHourMinute(time)}`);
  return `${title}: ${formatList(now) || "nothing"} now${began.join("")}`;
}

/** A chart on the page. */
class ChartRenderer {
  /** @param {HTMLElement} container @param {ChartProps} props */
  constructor(container, props) {
    this.container = container;
    this.props = props;
    this.top = 0;
    this.colors = {
      line: resolveCssColor(container, "--data"),
      rule: resolveCssColor(container, "--rule"),
      quiet: resolveCssColor(container, "--quiet"),
      accent: resolveCssColor(container, "--accent"),
      WARNING: resolveCssColor(container, "--warning-line"),
      FAILING: resolveCssColor(container, "--failing-line"),
      WARNING_TEXT: resolveCssColor(container, "--warning"),
      FAILING_TEXT: resolveCssColor(container, "--failing"),
    };
    this.plot = new uPlot(this.buildOptions(), this.buildData(), container);
    this.observer = new ResizeObserver(() => {
      const { width } = this.measureSize();
      if (width !== this.plot.width) this.plot.setSize(this.measureSize());
    });
    this.observer.observe(container);
    document.fonts.ready.then(() => this.plot.redraw(true, true));
  }

  destroy() {
    this.observer.disconnect();
    this.plot.destroy();
  }

  /** @param {ChartProps} props */
  update(props) {
    this.props = props;
    this.plot.setData(this.buildData());
  }

  measureSize() {
    return { width: Math.max(200, this.container.clientWidth), height: MARGINS_PX.top + HEIGHT_PX + MARGINS_PX.bottom };
  }

  /** The margin for the labels. It does not depend on the values, so that the lines stay in place. @param {CanvasRenderingContext2D} ctx */
  measureLabelWidth(ctx) {
    const widths = (this.props.lines ?? []).map(({ name }) => measureText(ctx, `${name}  000.0 MB`));
    return Math.ceil(Math.min(LABEL_WIDTH.maxShare * this.measureSize().width, Math.max(LABEL_WIDTH.minPx, ...widths)));
  }

  /** @returns {uPlot.AlignedData} */
  buildData() {
    const { lines = [], start, step } = this.props;
    // Draw the axes even if there are no lines.
    if (!lines[0]?.values.length) return [[Date.now() / 1000 - 3600, Date.now() / 1000], ...lines.map(() => [null, null])];
    const times = Array.from(lines[0]?.values ?? [], (_, index) => start / 1000 + index * step);
    return [times, ...lines.map(({ values }) => values.map((value) => (value < 0 ? null : value)))];
  }

  /** The end of the axis. It grows in steps, and rarely shrinks. */
  updateAxisMax() {
    const maxValue = Math.max(1, ...(this.props.lines ?? []).flatMap(({ values }) => values));
    if (maxValue > this.top || maxValue < this.top / 10) {
      const power = 10 ** Math.floor(Math.log10(maxValue));
      this.top = power * ([1, 2, 4, 8, 10].find((step) => step * power >= maxValue * 1.05) ?? 20);
    }
    return this.top;
  }

  /** @returns {uPlot.Options} */
  buildOptions() {
    const { lines = [], of } = this.props;
    const axis = { stroke: this.colors.quiet, font: FONT, ticks: { show: false } };
    const isLog = of === "seconds";
    return {
      ...this.measureSize(),
      padding: [MARGINS_PX.top, ({ ctx }) => this.measureLabelWidth(ctx), 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: { x: false, y: false } },
      scales: {
        x: { time: true },
        y: isLog ? { distr: 3, range: [0.001, 10] } : { range: () => [0, this.updateAxisMax()] },
      },
      axes: [
        {
          ...axis,
          size: MARGINS_PX.bottom,
          gap: 6,
          space: (_, __, ___, ____, width) => Math.max(54, width / 6),
          grid: { show: false },
          incrs: [10, 30, 60, 120, 300, 900, 1800, 3600, 7200, 21600],
          values: (_, times, __, ___, step) => times.map((time) => formatChartTime(time * 1000, step)),
        },
        {
          ...axis,
          size: MARGINS_PX.left,
          gap: 7,
          grid: { stroke: this.colors.rule, width: 1 },
          splits: () => (isLog ? DURATION_TICKS_SECONDS : [0, this.updateAxisMax() / 2, this.updateAxisMax()]),
          filter: (_, splits) => splits,
          values: (_, splits) => splits.map((value) => (!lines.length && !isLog ? "" : of === "calls" ? formatCount(value) : FORMATTERS[of](value).replace(".0", ""))),
        },
      ],
      series: [{}, ...lines.map((line) => ({ stroke: this.getLineColor(line), width: line.severity || line.isSelected ? 1.5 : 1.25, points: { show: true, size: 3, width: 0, fill: this.getLineColor(line), filter: findIsolatedPoints } }))],
      hooks: { draw: [() => this.drawLabels()], setCursor: [(plot) => plot.redraw(false)] },
    };
  }

  /** @param {ChartLine} line */
  getLineColor({ severity, isSelected }) {
    if (severity === "WARNING" || severity === "FAILING") return this.colors[severity];
    return isSelected ? this.colors.accent : this.colors.line;
  }

  /** Draw the notes, and label each line with its name and its value, either now or at the pointer. */
  drawLabels() {
    const { plot, props } = this;
    const { ctx, bbox } = plot;
    const ratio = devicePixelRatio;
    ctx.save();
    ctx.font = `${11 * ratio}px Inter`;
    ctx.textAlign = "left";
    ctx.textBaseline = "middle";
    for (const { time, text } of props.notes ?? []) {
      const x = Math.round(plot.valToPos(time / 1000, "x", true)) + 0.5;
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      const label = shortenText(ctx, text, (ctx.canvas.width - bbox.left) / ratio);
      const { width } = ctx.measureText(label);
      const isLeft = x - bbox.left > width + 8 * ratio;
      ctx.fillStyle = ctx.strokeStyle = this.colors.quiet;
      ctx.lineWidth = ratio;
      ctx.setLineDash([2 * ratio, 3 * ratio]);
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
      ctx.fillText(label, isLeft ? x - width - 5 * ratio : Math.min(x + 5 * ratio, ctx.canvas.width - width), bbox.top + 5 * ratio);
    }
    for (const { text, y, color } of this.layOutLabels()) {
      ctx.fillStyle = color;
      ctx.fillText(text, bbox.left + bbox.width + 6 * ratio, y * ratio + bbox.top);
    }
    ctx.restore();
  }

  /** Return the position of each label. Unmarked lines that end close together share one. */
  layOutLabels() {
    const { lines = [], of } = this.props;
    const { ctx, bbox, width } = this.plot;
    const index = this.plot.cursor.idx;
    /** @type {{ names: string[], value: number, y: number, color: string, isUnmarked: boolean }[]} */
    const labels = [];
    for (const line of lines) {
      const value = (index == null ? line.values.findLast((item) => item >= 0) : line.values[index]) ?? -1;
      if (value < 0) continue;
      const y = this.plot.valToPos(of === "seconds" ? Math.max(value, 0.001) : value, "y");
      const isUnmarked = !line.isSelected && (line.severity ?? "SOUND") === "SOUND";
      const near = labels.find((item) => isUnmarked && item.isUnmarked && Math.abs(item.y - y) < MIN_LABEL_GAP_PX);
      if (near) {
        near.names.push(line.name);
        near.value = Math.max(near.value, value);
        continue;
      }
      const color = line.severity === "WARNING" || line.severity === "FAILING" ? this.colors[`${line.severity}_TEXT`] : isUnmarked ? this.colors.quiet : this.colors.accent;
      labels.push({ names: [line.name], value, y, color, isUnmarked });
    }
    labels.sort((a, b) => a.y - b.y);
    let last = -MIN_LABEL_GAP_PX;
    return labels.map(({ names, value, y, color }, position) => {
      const lowest = HEIGHT_PX - (labels.length - 1 - position) * MIN_LABEL_GAP_PX;
      last = Math.max(Math.min(y, lowest), last + MIN_LABEL_GAP_PX);
      const valueText = ` ${formatValue(of, value)}`;
      const nameWidth = width - (bbox.left + bbox.width) / devicePixelRatio - 6 - measureText(ctx, valueText);
      const isListTooLong = names.length > 1 && measureText(ctx, names.join(", ")) > nameWidth;
      const isAll = names.length === lines.length && names.length > 1;
      const name = isAll ? "all" : isListTooLong ? `${names.length} others` : names.join(", ");
      return { text: shortenText(ctx, name, nameWidth) + valueText, y: last, color };
    });
  }
}

/** Return the width of a label in CSS pixels. @param {CanvasRenderingContext2D} ctx @param {string} text */
function measureText(ctx, text) {
  ctx.save();
  ctx.font = FONT;
  const { width } = ctx.measureText(text);
  ctx.restore();
  return width;
}

/**
 * Leave out the middle of a text that does not fit, because names often differ only at the end.
 * @param {CanvasRenderingContext2D} ctx @param {string} text @param {number} widthPx
 */
function shortenText(ctx, text, widthPx) {
  let shortened = text;
  for (let kept = Math.floor(text.length / 2); kept > 0 && measureText(ctx, shortened) > widthPx; kept -= 1) {
    shortened = `${text.slice(0, kept)}…${text.slice(-kept)}`;
  }
  return shortened;
}

/**
 * Return single values between two gaps, which are drawn as points.
 * @param {uPlot} plot @param {number} series
 */
function findIsolatedPoints(plot, series) {
  const values = plot.data[series] ?? [];
  return Array.from(values, (_, index) => index).filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);
}

/** Convert a color of the style sheet for use in a canvas. @param {HTMLElement} container @param {string} name */
function resolveCssColor(container, name) {
  container.style.color = `var(${name})`;
  const { color } = getComputedStyle(container);
  container.style.color = "";
  return color;
}
