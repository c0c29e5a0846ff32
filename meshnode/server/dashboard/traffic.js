// Channels panel: the message rate and round trip of each channel, over all nodes.
"use strict";

const HISTORY_S = 180;
const samples = Object.fromEntries(CHANNELS.map((name) => [name, []])); // {at, rate, rtt}, one per second

function sample() {
  const here = state.members.filter(isPresent).map((one) => one.node_id);
  for (const name of CHANNELS) {
    const rates = here.map((id) => state.rates.get(id)?.channels[name]).filter(Boolean);
    const trips = here.map((id) => state.nodes.get(id)?.channels[name]?.rtt_s).filter((one) => one > 0).sort((a, b) => a - b);
    samples[name].push({ at: Date.now(), rate: rates.length ? rates.reduce((sum, one) => sum + one.sent, 0) : null, rtt: trips.length ? trips[trips.length >> 1] : null });
    while (samples[name][0].at < Date.now() - HISTORY_S * 1000) samples[name].shift();
  }
  if (!document.hidden) drawCharts();
}

function drawCharts() {
  $("channels-card").hidden = !Object.values(samples).flat().some((one) => one.rate);
  if ($("channels-card").hidden) return;
  sync($("charts"), CHANNELS, (name) => name, (name) => {
    const plot = (kind) => make("figure", {}, make("figcaption", {}, make("b"), ` ${kind}`), make("svg", { role: "img" }));
    return make("div", { class: `chart ${name}` }, make("h3", {}, make("i", { "aria-hidden": "true" }), name.replace("_", " ")), plot("messages/s"), plot("round trip"));
  }, (element, name) => {
    plotOne(element.children[1], samples[name].map((one) => [one.at, one.rate]), count, `${name}, messages per second`);
    plotOne(element.children[2], samples[name].map((one) => [one.at, one.rtt]), seconds, `${name}, round trip`);
  });
}

function plotOne(figure, points, format, label) {
  const known = points.filter(([, value]) => value !== null), most = Math.max(...known.map(([, value]) => value), 0);
  const chart = figure.lastChild, now = Date.now();
  const { x, y } = drawAxes(chart,
    { ticks: [-180, -120, -60, 0], format: (tick) => (tick ? `${tick / 60} min` : "now") },
    { ticks: ticksOf(0, most, 2), format: (tick) => (tick ? format(tick) : "0") }, 100);
  const drawn = known.map(([at, value]) => [x((at - now) / 1000).toFixed(1), y(value).toFixed(1)]);
  const line = drawn.map((point, i) => `${i ? "L" : "M"}${point.join(" ")}`).join("");
  if (line) chart.append(make("path", { class: "area", d: `${line}V${y(0)}H${drawn[0][0]}Z` }), make("path", { class: "line", d: line }));
  const last = format(points.at(-1)?.[1]);
  setText(figure.firstChild.firstChild, last);
  set(chart, "aria-label", `${label}: now ${last}, max ${most ? format(most) : "–"}`);
}
