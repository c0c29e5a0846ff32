// Demo rounds panel: the phase and validators of each demo selection.
"use strict";

const STEPS = ["candidates", "commitments", "reveals", "vote", "decided"];

function drawRounds() {
  $("rounds-card").hidden = !state.rounds.length;
  setText($("rounds-count"), state.rounds.length ? `${state.rounds.filter((one) => one.phase === "decided").length} of ${state.rounds.length} decided` : "");
  sync($("rounds"), state.rounds, (one) => one.id,
    () => make("li", {}, make("div", { class: "row" }, make("b"), make("code", { class: "soft" }), make("span", { class: "pill" })), make("ol", { class: "steps" }, ...STEPS.map((step) => make("li", {}, make("i", { "aria-hidden": "true" }), make("span", {}, step)))), make("ul", { class: "validators" }), make("p", { class: "aside" }), make("p", { class: "certificate" })),
    (item, one) => {
      const [top, steps, validators, about, certificate] = item.children;
      const over = one.phase === "local" || one.phase === "ended", at = STEPS.indexOf(one.phase);
      item.className = `round ${one.phase}`;
      setText(top.children[0], one.program);
      setText(top.children[1], one.id.slice(0, 8));
      setText(top.children[2], { decided: "decided by the mesh", local: "decided locally", ended: "ended undecided", invited: "inviting" }[one.phase] ?? `${one.phase}…`);
      set(top.children[2], "data-state", over ? "bad" : one.phase === "decided" ? "good" : null);
      STEPS.forEach((step, i) => {
        set(steps.children[i], "class", i < at || one.phase === "decided" ? "done" : i === at ? "now" : null);
        set(steps.children[i], "aria-current", i === at ? "step" : null);
      });
      sync(validators, [...one.validators].sort((a, b) => natural(nameOf(a.id), nameOf(b.id))), (each) => each.id, () => make("li", {}, make("i", { "aria-hidden": "true" }), make("span")), (chip, each) => {
        const reported = each.said.length, signed = each.said.includes("decided");
        set(chip, "class", signed ? "signed" : each.said.includes(one.phase) || (one.phase === "vote" && each.votes !== null) ? "spoken" : null);
        setText(chip.lastChild, nameOf(each.id));
        set(chip, "title", `${nameOf(each.id)}: ${each.said.filter((step) => step !== "decided").join(", ") || "no response yet"}${each.votes === null ? "" : `; has seen ${each.votes} votes`}${signed ? "; signed the certificate" : ""}`);
        set(chip, "data-said", reported);
      });
      const facts = [one.candidates ? `${one.candidates} candidates` : "", one.best === null ? "" : `search score ${(100 * one.best).toFixed(2)}, which is optimistic`, one.phase === "vote" ? `iteration ${Math.max(1, one.iteration)}: ${one.votes} of ${one.quorum} votes` : "", over ? isolate(one.reason) : ""];
      setText(about, facts.filter(Boolean).join(" · "));
      const proof = one.certificate;
      certificate.hidden = !proof;
      if (proof) setText(certificate, `Certificate: ${proof.signers.length} of ${one.validators.length} signed in iteration ${proof.iteration} (${one.quorum} needed) · demos ${one.result.slice(0, 16)}`);
    });
}
