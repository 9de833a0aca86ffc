// The section "Deployments": what `docker rollback --list` shows, for one project or container at a time.
(() => {
  const VERDICT_TONES = { good: "running", untried: "waiting", failed: "failed" };
  let chosen = "";

  const data = (snapshot) => `${snapshot.Volume.startsWith("/") ? "folder" : "volume"} ${snapshot.Volume}`;
  const takenAt = (snapshot) => dayAndClock(Date.parse(snapshot.TakenAt));

  function entry(deployment) {
    const { Number: number, Place, Current, Target, Verdict, Failure, Changes, Snapshots } = deployment;
    const fact = (title, lines) => (lines.length ? [el("dt", {}, title), el("dd", {}, lines.map((line) => el("p", {}, line)))] : []);
    return [
      el(`header.${VERDICT_TONES[Verdict]}`, {}, drawing(VERDICT_TONES[Verdict]), el("h3", {}, `Deployment ${number}`), el("span.status", {}, el("b", {}, Verdict)),
        (Target || Current) && el("span.badge", {}, Target ? "rollback target" : "current"), el("time", {}, dayAndClock(Date.parse(deployment.DeployedAt)))),
      el("dl", {}, fact("Failure", Failure ? [Failure] : []),
        fact("Changes", Place === number ? Changes : [`in place of deployment ${Place}`, ...Changes]),
        fact("Data", Snapshots.length || Current ? Snapshots.map((each) => `${data(each)}, as of ${takenAt(each)}`) : ["no snapshot"])),
    ];
  }

  async function refresh() {
    const names = await page.request("deployments").catch(() => null);
    const name = (chosen ||= names?.items[0]); // a new project must not take the place of the one that is shown
    const answer = names && name && await page.request(`deployments?id=${encodeURIComponent(name)}`).catch((error) => error);
    if (name !== chosen) return;
    fillIfChanged($("projects"), [names, name], () => (names?.items ?? []).map((each) =>
      el("a", { href: `#/deployments/${each}`, ariaCurrent: each === name ? "true" : null }, each)));
    reconcile($("deployment-list"), answer?.items?.toReversed() ?? [], (each) => `${name}/${each.Number}`, () => el("li.panel"),
      (item, each) => fillIfChanged(item, each, () => entry(each)));
    $("no-deployments").textContent = !names ? "The engine does not answer." : !name ? "No project or container has an earlier deployment." : answer.message ?? "";
  }

  page.addEngineSection({ id: "deployments", title: "Deployments", show(name) { chosen = name; refresh(); }, refresh });
})();
