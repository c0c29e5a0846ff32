// Axes for all charts.
"use strict";

// Match the viewBox to the rendered width so that labels are not scaled. Callers redraw on resize.
function widthOf(chart, height) {
  const width = Math.max(140, Math.round(chart.getBoundingClientRect().width));
  set(chart, "viewBox", `0 0 ${width} ${height}`);
  return width;
}

// Return round values that cover a range in about `count` steps.
function ticksOf(low, high, count) {
  const rough = (high - low || Math.abs(high) || 1) / count, power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough), first = Math.floor(low / step);
  const length = Math.min(count + 3, Math.max(2, Math.ceil(high / step) - first + 1));
  return Array.from({ length }, (_, i) => Number(((first + i) * step).toPrecision(12)));
}

const axisLabel = (text, attributes) => make("text", { class: "mark", "text-anchor": "middle", ...attributes }, String(text));

// Clear a chart and draw its axes, each given as {ticks, format, title}. Only `ticks` is required. Returns the scales.
function drawAxes(chart, horizontal, vertical, height = 260) {
  const width = widthOf(chart, height), left = 58, right = width - 26, top = 12, bottom = height - (horizontal.title ? 46 : 26);
  const scale = ({ ticks }, from, to) => (value) => from + ((value - ticks[0]) / (ticks.at(-1) - ticks[0])) * (to - from);
  const x = scale(horizontal, left, right), y = scale(vertical, bottom, top), text = ({ format = String }, tick) => format(tick);
  chart.replaceChildren(
    ...vertical.ticks.flatMap((tick) => [make("line", { class: "base", x1: left, x2: right, y1: y(tick), y2: y(tick) }), axisLabel(text(vertical, tick), { x: left - 8, y: y(tick) + 4, "text-anchor": "end" })]),
    ...horizontal.ticks.flatMap((tick) => [make("line", { class: "base", x1: x(tick), x2: x(tick), y1: bottom, y2: bottom + 6 }), axisLabel(text(horizontal, tick), { x: x(tick), y: bottom + 21 })]),
  );
  if (horizontal.title) chart.append(axisLabel(horizontal.title, { x: (left + right) / 2, y: height - 6 }));
  if (vertical.title) chart.append(axisLabel(vertical.title, { transform: `translate(12 ${(top + bottom) / 2}) rotate(-90)` }));
  return { x, y };
}

// Draw the axes of a chart of scores against an amount from 0 to `end`.
function drawScoreAxes(chart, end, scores, title, format) {
  const ticks = ticksOf(0, end, chart.getBoundingClientRect().width < 600 ? 4 : 10);
  return drawAxes(chart, { ticks, format, title }, { ticks: ticksOf(Math.min(...scores), Math.max(...scores), 5), title: "score" });
}
