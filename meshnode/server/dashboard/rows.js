// Virtualized list of a run's rows: all scores are loaded, but text is fetched only for visible rows.
"use strict";

const CACHED_ROWS = 3000; // size of the row cache

class Rows {
  // `request(indexes)` fetches rows; `label` renders one into an element.
  constructor(request, label) {
    this.request = request;
    this.label = label;
    this.order = []; // row indexes in display order
    this.known = new Map();
    this.at = 0;
    this.requested = new Set();
    this.pending = 0;
    this.onOpen = () => {};
    $("grid").onscroll = () => this.draw();
    $("grid").onkeydown = (event) => this.key(event);
    addEventListener("resize", () => this.draw());
  }

  get height() {
    return matchMedia("(max-width: 640px)").matches ? 76 : 38;
  }

  show(order, keepsPosition = false) {
    this.order = order;
    this.at = Math.min(this.at, Math.max(0, order.length - 1));
    $("grid-inside").style.height = `${order.length * this.height}px`;
    $("grid").style.height = `min(68vh, ${Math.max(1, order.length) * this.height + 2}px)`;
    if (!keepsPosition) $("grid").scrollTop = 0;
    this.draw();
  }

  draw() {
    const grid = $("grid"), first = Math.max(0, Math.floor(grid.scrollTop / this.height) - 4);
    const places = [];
    for (let place = first; place < Math.min(this.order.length, first + Math.ceil(grid.clientHeight / this.height) + 9); place++) places.push(place);
    sync($("grid-inside"), places, (place) => this.order[place], () => {
      const row = make("div", { class: "one", role: "option" }, make("span", { class: "n soft" }), make("span", { class: "meter" }, make("i")), make("span", { class: "cell" }), make("span", { class: "cell wanted" }), make("span", { class: "cell" }));
      row.onclick = () => this.open(row.place);
      return row;
    }, (row, place) => {
      row.place = place;
      row.style.transform = `translateY(${place * this.height}px)`;
      row.style.height = `${this.height}px`;
      set(row, "id", `row-${place}`);
      set(row, "aria-posinset", place + 1);
      set(row, "aria-setsize", this.order.length);
      set(row, "aria-selected", String(place === this.at));
      this.label(row, this.order[place], this.known.get(this.order[place]));
    });
    set(grid, "aria-activedescendant", this.order.length ? `row-${this.at}` : null);
    this.fetch(places.map((place) => this.order[place]).filter((index) => !this.known.has(index) && !this.requested.has(index)));
  }

  // Debounced, so that rows the user scrolls past are not fetched.
  fetch(missing) {
    clearTimeout(this.pending);
    if (!missing.length) return;
    this.pending = setTimeout(async () => {
      for (const index of missing) this.requested.add(index);
      try {
        for (const row of await this.request(missing)) this.known.set(row.index, row);
        while (this.known.size > CACHED_ROWS) this.known.delete(this.known.keys().next().value);
      } finally {
        for (const index of missing) this.requested.delete(index);
      }
      this.draw();
    }, 60);
  }

  move(place) {
    this.at = Math.max(0, Math.min(this.order.length - 1, place));
    const grid = $("grid"), top = this.at * this.height;
    if (top < grid.scrollTop) grid.scrollTop = top;
    else if (top + this.height > grid.scrollTop + grid.clientHeight) grid.scrollTop = top + this.height - grid.clientHeight;
    this.draw();
  }

  open(place) {
    if (!this.order.length) return;
    this.move(place);
    void this.onOpen(this.order[this.at]);
  }

  key(event) {
    const page = Math.max(1, Math.floor($("grid").clientHeight / this.height) - 1);
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
    if (event.key === "Enter") this.open(this.at);
    else if (event.key in steps) this.move(Math.max(0, Math.min(this.order.length - 1, this.at + steps[event.key])));
    else return;
    event.preventDefault();
  }
}

let scoreScale = 1; // 100 on a page that shows its rows' scores on the scale of their mean

function scoreText(score) {
  return String(Number((score * scoreScale).toFixed(3)));
}

// Build a score histogram: 20 bins, or one per value if there are at most 12 distinct values.
function histogramOf(scores) {
  let low = Infinity, high = -Infinity;
  const values = new Map();
  for (const score of scores) {
    if (score < low) low = score;
    if (score > high) high = score;
    if (values.size <= 12) values.set(score, (values.get(score) ?? 0) + 1);
  }
  if (values.size <= 12) return [...values].sort((a, b) => a[0] - b[0]).map(([value, n]) => ({ low: value, high: value, n, text: scoreText(value) }));
  const step = (high - low) / 20, bars = Array.from({ length: 20 }, (_, i) => ({ low: low + i * step, high: i === 19 ? high : low + (i + 1) * step - 1e-12, n: 0 }));
  for (const score of scores) bars[Math.min(19, Math.floor((score - low) / step))].n++;
  for (const bar of bars) bar.text = `${(bar.low * scoreScale).toFixed(2)}–${(bar.high * scoreScale).toFixed(2)}`;
  return bars;
}

function drawHistogram(bars, chosen, choose) {
  const ticks = ticksOf(0, Math.max(...bars.map((bar) => bar.n), 4), 4), most = ticks.at(-1);
  $("bar-ticks").replaceChildren(...ticks.map((tick) => make("span", {}, count(tick))));
  sync($("bars"), bars, (bar) => bar.text, () => make("button", { type: "button", class: "bar" }, make("span", { class: "column" }, make("i")), make("span", { class: "name" })), (button, bar) => {
    button.firstChild.firstChild.style.height = `${(100 * bar.n) / most}%`;
    setText(button.lastChild, bar.low === bar.high ? bar.text : (bar.low * scoreScale).toFixed(2));
    set(button, "aria-pressed", String(chosen === bar.text));
    set(button, "aria-label", `${counted(bar.n, "example")} with score ${bar.text}`);
    set(button, "title", `${counted(bar.n, "example")} with score ${bar.text}`);
    button.onclick = () => choose(chosen === bar.text ? null : bar);
  });
}

// Show a full row in a dialog. Values are always rendered as text.
function showRow(title, figuresOf, parts) {
  setText($("row-title"), title);
  drawStats($("row-figures"), figuresOf);
  $("row-parts").replaceChildren(...parts.flatMap(([name, value]) => [make("h4", {}, name), fieldsOf(value)]));
  if (!$("row").open) $("row").showModal();
  $("row-parts").scrollTop = 0;
}

function fieldsOf(value) {
  if (value === null || typeof value !== "object" || Array.isArray(value)) return make("pre", { tabindex: 0 }, pretty(value));
  return make("dl", { class: "fields" }, ...Object.entries(value).flatMap(([name, one]) => [make("dt", {}, name), make("dd", {}, make("pre", {}, pretty(one)))]));
}

function pretty(value) {
  return typeof value === "string" ? value : JSON.stringify(value, null, 2);
}
