// The graph of nodes and links, and the details of the selected node.
"use strict";

const TEXTS_HEIGHT = 48; // height of the labels above or below a node
const LABELED = 24; // above this many nodes, only some are labeled
const FLOWING = 60; // above this many busy links, animation is off
const DRAWN_LINKS = 400;

const narrow = matchMedia("(max-width: 640px)");
const shown = new Set([...CHANNELS, "models"]);
let picked = null; // id of the selected node

const graphSize = () => (narrow.matches ? { width: 400, height: 400 } : { width: 720, height: 450 });

function layoutNodes(members) {
  const place = new Map();
  const { width, height } = graphSize(), center = { x: width / 2, y: height / 2 };
  if (members.length === 1) place.set(members[0].node_id, center);
  else {
    // Use enough rings that nodes do not overlap; each inner ring is rotated by half a step.
    const rings = Math.ceil(members.length / 44);
    let from = 0;
    for (let ring = 0; ring < rings; ring++) {
      const share = (rings - ring) / (rings * (rings + 1) / 2);
      const here = ring === rings - 1 ? members.length - from : Math.round(members.length * share);
      const scale = 1 - ring / (rings + 0.6);
      for (let i = 0; i < here && from + i < members.length; i++) {
        const angle = ((i + ring / 2) / here) * 2 * Math.PI - Math.PI / 2;
        place.set(members[from + i].node_id, { x: center.x + Math.cos(angle) * (width / 2 - (narrow.matches ? 46 : 76)) * scale, y: center.y + Math.sin(angle) * (height / 2 - (state.models.length ? 72 : 58)) * scale });
      }
      from += here;
    }
  }
  return place;
}

// Return one link per node pair and channel. Both ends report a link; the higher rate wins. A link stays open
// for a while after its peer dies, so only links between responsive nodes are drawn.
function links(working) {
  const found = new Map();
  for (const [id, status] of state.nodes) {
    if (!working.has(id)) continue;
    const rates = state.rates.get(id)?.links ?? status.links.map(([peer, channel, , , rtt]) => ({ peer, channel, rtt, messages: 0, bytes: 0 }));
    for (const link of rates) {
      if (!working.has(link.peer) || link.peer === id || !shown.has(link.channel)) continue;
      const [a, b] = id < link.peer ? [id, link.peer] : [link.peer, id];
      const key = `${a} ${b} ${link.channel}`;
      const other = found.get(key);
      if (!other || link.messages > other.messages) found.set(key, { ...link, key, a, b, rtt: link.rtt || other?.rtt || 0 });
      else if (!other.rtt) other.rtt = link.rtt;
    }
  }
  return [...found.values()].sort((a, b) => b.messages - a.messages).slice(0, DRAWN_LINKS);
}

const endpointsOf = (id) => state.models.filter((one) => one.node_id === id);

// Return a node's model label for the graph, e.g. "small, gpt +2".
function modelLabelOf(id) {
  const names = endpointsOf(id).map((one) => one.model);
  const few = names.slice(0, 2).join(", ");
  return `${few.length > 18 ? `${few.slice(0, 17)}…` : few}${names.length > 2 ? ` +${names.length - 2}` : ""}`;
}

// Return in-flight model calls as graph links from the serving node `a` to the caller `b`.
function calls(working) {
  const found = [];
  if (!shown.has("models")) return found;
  for (const [id, status] of state.nodes) {
    for (const [peer, messages] of Object.entries(status.asked_by ?? {})) {
      if (peer !== id && working.has(id) && working.has(peer)) found.push({ key: `${id} ${peer} models`, channel: "models", a: id, b: peer, messages, rtt: 0 });
    }
  }
  return found;
}

function curve(link, place) {
  const { width, height } = graphSize();
  const a = place.get(link.a), b = place.get(link.b);
  // Each channel bends a little differently, so that all four between two nodes can be told apart.
  const bend = (CHANNELS.indexOf(link.channel) - 1.5) * 0.075;
  const x = (a.x + b.x) / 2 + (b.y - a.y) * bend + (width / 2 - (a.x + b.x) / 2) * 0.12;
  const y = (a.y + b.y) / 2 - (b.x - a.x) * bend + (height / 2 - (a.y + b.y) / 2) * 0.12;
  // Each channel has a different label position along the curve.
  const t = 0.35 + CHANNELS.indexOf(link.channel) * 0.1, on = (from, by, to) => (1 - t) ** 2 * from + 2 * t * (1 - t) * by + t ** 2 * to;
  return { path: `M${a.x.toFixed(1)} ${a.y.toFixed(1)}Q${x.toFixed(1)} ${y.toFixed(1)} ${b.x.toFixed(1)} ${b.y.toFixed(1)}`, label: { x: on(a.x, x, b.x), y: on(a.y, y, b.y) } };
}

const ruler = document.createElement("canvas").getContext("2d");

// Truncate a label to `width` pixels.
function fit(text, width, size) {
  ruler.font = `${size}px ${getComputedStyle(document.documentElement).fontFamily}`;
  if (ruler.measureText(text).width <= width) return text;
  let most = text.length - 1;
  while (most > 2 && ruler.measureText(truncate(text, most)).width > width) most--;
  return truncate(text, most);
}

// Return each node's maximum label width, bounded by the graph's edge and by labels at the same height.
function widths(place, named) {
  const found = new Map(), { width } = graphSize();
  for (const [id, at] of place) {
    let most = 2 * Math.min(at.x, width - at.x);
    if (named) for (const [other, there] of place) if (other !== id && Math.abs(there.y - at.y) < TEXTS_HEIGHT) most = Math.min(most, Math.abs(there.x - at.x));
    found.set(id, Math.max(48, most - 8));
  }
  return found;
}

function drawMesh(raft) {
  const svg = $("mesh");
  if (!svg.firstChild) svg.append(make("g", { "aria-hidden": "true" }), make("g", { "aria-hidden": "true" }), make("g", { "aria-hidden": "true" }), make("g"));
  const [lines, flows, labels, nodes] = svg.children;
  set(svg, "viewBox", `0 0 ${graphSize().width} ${graphSize().height}`);
  const members = state.members.filter((one) => one.state !== "left" || state.members.length < LABELED);
  const place = layoutNodes(members);
  const working = new Set(members.filter(isResponsive).map((one) => one.node_id));
  const all = [...links(working), ...calls(working)];
  const near = (link) => (picked && (link.a === picked || link.b === picked) ? " near" : "");
  svg.classList.toggle("picked", Boolean(picked && place.has(picked)));
  svg.classList.toggle("many", members.length > LABELED);

  sync(lines, all, (link) => link.key, () => make("path", {}, make("title")), (element, link) => {
    const busy = link.messages >= 0.5;
    set(element, "class", `link ${link.channel}${busy ? " busy" : ""}${near(link)}`);
    set(element, "d", curve(link, place).path);
    element.style.strokeWidth = (1 + Math.log2(1 + link.messages) * 0.35).toFixed(2);
    const ends = `${nameOf(link.a)} – ${nameOf(link.b)}, ${link.channel}`;
    setText(element.firstChild, link.channel === "models" ? `${ends}: calls in flight ${link.messages}` : `${ends}: ${seconds(link.rtt)}, ${count(link.messages)}/s`);
  });
  const busy = all.filter((link) => link.messages >= 0.5);
  sync(flows, busy.length <= FLOWING ? busy : [], (link) => link.key, (link) => make("path", { class: "flow" }), (element, link) => {
    set(element, "class", `flow ${link.channel}${near(link)}`);
    set(element, "d", curve(link, place).path);
    const pace = `${(2.6 / (1 + Math.log10(1 + link.messages))).toFixed(1)}s`;
    if (element.style.animationDuration !== pace) element.style.animationDuration = pace;
  });
  // Label each neighbor with the round-trip time of its busiest channel; the table lists all channels.
  const trips = new Map();
  for (const link of picked ? all.filter((one) => near(one) && one.rtt > 0) : []) {
    const peer = link.a === picked ? link.b : link.a;
    if (!trips.has(peer)) trips.set(peer, link);
  }
  const named = [...trips.values()].slice(0, 12);
  sync(labels, named, (link) => link.key, () => make("text", { class: "rtt" }), (element, link) => {
    const at = curve(link, place).label;
    set(element, "x", at.x.toFixed(1));
    set(element, "y", at.y.toFixed(1));
    setText(element, seconds(link.rtt));
  });

  const widest = widths(place, members.length <= LABELED), size = narrow.matches ? 14 : 13;
  const radius = members.length > 60 ? 7 : members.length > LABELED ? 10 : 15;
  const tabbed = members.some((one) => one.node_id === picked) ? picked : members[0]?.node_id;
  sync(nodes, members, (one) => one.node_id, createNode, (element, one) => {
    const at = place.get(one.node_id), leads = one.node_id === raft.leader;
    set(element, "class", `node ${one.state}${leads ? " leader" : ""}`);
    set(element, "aria-pressed", String(one.node_id === picked));
    set(element, "tabindex", one.node_id === tabbed ? 0 : -1);
    const offers = isPresent(one) ? modelLabelOf(one.node_id) : "";
    set(element, "aria-label", `${one.name}, ${one.state}, ${roleOf(one, raft)}${offers && `, serves ${offers}`}`);
    element.style.transform = `translate(${at.x.toFixed(1)}px, ${at.y.toFixed(1)}px)`;
    const [whole, halo, body, work, gem, name, sub, models] = element.children, wide = widest.get(one.node_id);
    setText(whole, offers ? `${nameOf(one.node_id)}: ${offers}` : nameOf(one.node_id));
    set(halo, "r", radius * 2);
    set(body, "r", radius);
    const around = 2 * Math.PI * (radius + 5), load = loadOf(one), share = load.slots ? Math.min(1, load.busy / load.slots) : 0;
    set(work, "r", radius + 5);
    work.style.strokeDasharray = `${(around * share).toFixed(1)} ${around.toFixed(1)}`;
    work.style.opacity = share ? 1 : 0;
    const responses = endpointsOf(one.node_id).some((each) => each.in_flight);
    set(gem, "class", `gem${responses ? " busy" : ""}`);
    set(gem, "d", offers ? `M0 ${-radius * 0.5}L${radius * 0.5} 0L0 ${radius * 0.5}L${-radius * 0.5} 0Z` : "");
    // Put labels on the outside of the ring, away from the links.
    const above = at.y < graphSize().height / 2 - 1;
    set(name, "y", above ? -radius - 25 : radius + 21);
    setText(name, fit(one.name, wide, size));
    set(sub, "y", above ? -radius - 11 : radius + 35);
    setText(sub, one.state === "alive" ? (members.length <= LABELED ? roleOf(one, raft) : "") : one.state);
    set(models, "y", above ? -radius - 41 : radius + 49);
    setText(models, fit(offers, wide, 11));
  });
}

function createNode(one) {
  const element = make("g", { role: "button" }, make("title"), make("circle", { class: "halo" }), make("circle", { class: "body" }), make("circle", { class: "work", transform: "rotate(-90)" }), make("path"), make("text"), make("text", { class: "sub" }), make("text", { class: "offers" }));
  element.addEventListener("click", () => pick(picked === one.node_id ? null : one.node_id));
  element.addEventListener("keydown", (event) => {
    const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    if (event.key === "Enter" || event.key === " ") pick(picked === one.node_id ? null : one.node_id);
    else if (event.key === "Escape") pick(null);
    else if (step) {
      const siblings = [...element.parentNode.children];
      siblings[(siblings.indexOf(element) + step + siblings.length) % siblings.length].focus();
    } else return;
    event.preventDefault();
  });
  return element;
}

function pick(id) {
  picked = id;
  if (state.members.some((one) => one.node_id === id && isPresent(one)) && !state.nodes.has(id)) connect(id);
  draw();
}

function roleOf(member, raft) {
  if (member.node_id === raft.leader) return "leader";
  if (raft.voters.includes(member.node_id)) return "voter";
  if (raft.learners.includes(member.node_id)) return "learner";
  return member.role === "client" ? "client" : "follower";
}

function routeOf(member) {
  if (!member.outbound_only) return member.address;
  return member.relay ? `via ${isolate(nameOf(member.relay))}` : "no relay";
}

function drawDetails(raft) {
  const member = state.members.find((one) => one.node_id === picked);
  $("details").hidden = !member;
  if (!member) return;
  const status = nodeStatusOf(member), rates = status && state.rates.get(picked);
  setText($("details-title"), `${isolate(member.name)}, ${roleOf(member, raft)}`);
  const unhealthy = Object.entries(status?.health ?? {}).filter(([, is]) => is !== "ok" && is !== "off").map(([part, is]) => `${part} ${is}`);
  drawStats($("details-figures"), [
    ["state", member.state], ["reached", member.outbound_only ? routeOf(member) : "directly"], ["health", status ? unhealthy.join(", ") || "ok" : "–"], ["applied", count(status?.applied_index)],
    ["tasks", loadOf(member).slots ? `${loadOf(member).busy} of ${loadOf(member).slots}` : "–"], ["memory", bytes(status?.memory_bytes)], ["cpu", rates ? `${(rates.cpu * 100).toFixed(1)} %` : "–"],
    ["release", member.release], ["app", member.app || "–"], ...Object.entries(status?.unbuilt ?? {}).map(([program, why]) => [`can't build ${program}`, why]),
  ]);
  const rows = (rates?.links ?? []).filter((link) => shown.has(link.channel)).sort((a, b) => natural(nameOf(a.peer), nameOf(b.peer)) || CHANNELS.indexOf(a.channel) - CHANNELS.indexOf(b.channel)).slice(0, 200);
  sync($("details-links"), rows, (link) => link.peer + link.channel,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "nowrap" }), make("td", { class: "n" }), make("td", { class: "n" }), make("td", { class: "n" })),
    (row, link) => [nameOf(link.peer), link.channel.replace("_", " "), seconds(link.rtt), count(link.messages), bytes(link.bytes)].forEach((text, i) => (i ? setText : setTextAndTitle)(row.children[i], text)));
}

function drawTotals() {
  let messages = 0, size = 0, busy = 0, slots = 0;
  for (const member of state.members.filter(isPresent)) {
    for (const one of Object.values(state.rates.get(member.node_id)?.channels ?? {})) {
      messages += one.sent;
      size += one.bytes;
    }
    const load = loadOf(member);
    busy += load.busy;
    slots += load.slots;
  }
  const alive = state.members.filter((one) => one.state === "alive").length;
  drawStats($("totals"), [["nodes alive", `${alive}`], ["messages", `${count(messages)}/s`], ["traffic", `${bytes(size)}/s`], ["tasks running", `${busy} of ${slots}`], ...(state.models.length ? [["model calls", count(state.models.reduce((sum, one) => sum + one.in_flight, 0))]] : [])]);
}
