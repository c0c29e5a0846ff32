// The page /: running work, recent runs and jobs, then models and budgets. Panels without content are hidden.
"use strict";

// Point to /mesh when the mesh needs attention.
function drawMeshTrouble() {
  const { voters } = raftSummary(), dead = state.members.filter((one) => one.state === "dead");
  const voting = state.members.filter((one) => isPresent(one) && voters.includes(one.node_id)).length;
  const problems = [
    voters.length > 0 && voting <= voters.length / 2 && `Only ${voting} of ${voters.length} ${voters.length === 1 ? "voter is" : "voters are"} up, so runs cannot be submitted and budgets cannot change.`,
    dead.length > 0 && (dead.length === 1 ? `${nameOf(dead[0].node_id)} is down.` : `${dead.length} nodes are down.`),
  ].filter(Boolean);
  $("mesh-trouble").hidden = !problems.length;
  setText($("mesh-trouble").firstChild, problems.join(" "));
}

function drawPage() {
  const active = [...drawDetachedRuns(), ...drawEvaluations()];
  $("detached").hidden = !active.length;
  $("welcome").hidden = active.length > 0 || state.runs?.length !== 0;
  drawRecentRuns(new Set(active.filter((one) => isUnfinished(one) || one.state === "running").map((one) => one.run)));
  refreshRunsOnChange();
  drawMeshTrouble();
  drawRounds();
  drawModels();
  drawCosts(state.spent, state.limits);
}

initTheme();
initRequestForm();
follow("spent", "limits");
void refreshRecentRuns();
addEventListener("focus", () => refreshRecentRuns()); // for runs that no node reports, such as those of `submit --here`
connect();
