// The section "Containers": a card for each container (cards.py), in groups. Those that need attention come first.
const TONES = ["failed", "degraded", "running", "waiting", "stopped"];
const GROUP_KINDS = { project: "Compose project", stack: "Stack", pod: "Pod", allocation: "Nomad allocation" };
const needsAttention = (card) => card.tone === "failed" || card.tone === "degraded";
const groupName = (group) => (group.kind === "allocation" ? group.name.slice(0, 8) : group.name); // as Nomad shortens it
const portList = (card) => card.ports.map((port) => el("span.port", {}, port));

// Returns a figure of CPU or memory: the latest value, and a line of the earlier ones.
function usage(live, resource) {
  const values = live?.[resource] ?? [], latest = values.at(-1);
  if (latest === undefined) return "";
  const isCpu = resource === "cpu", mebibytes = latest / 2 ** 20;
  const top = Math.max(isCpu ? 10 : 2 ** 20, ...values) * 1.1, series = values.length > 1 ? values : [latest, latest];
  const points = series.map((value, index) => `${100 * index / (series.length - 1)},${19 - 18 * value / top}`).join(" ");
  const sparkline = drawing("sparkline");
  sparkline.querySelector("polyline").setAttribute("points", points);
  sparkline.querySelector("polygon").setAttribute("points", `0,20 ${points} 100,20`);
  const text = isCpu ? `${latest.toFixed(1)}%` : mebibytes < 1024 ? `${mebibytes.toFixed(mebibytes < 10 ? 1 : 0)} MiB` : `${(mebibytes / 1024).toFixed(1)} GiB`;
  return el("span.figure", {}, el("span", {}, el("small", {}, isCpu ? "CPU" : "Mem"), " ", text), sparkline);
}

(() => {
  const FILTERS = {
    All: () => true,
    Failing: needsAttention,
    Running: (card) => card.tone === "running",
    Stopped: (card) => card.tone === "stopped",
  };
  const OPEN_ON_PHONE_MAX = 6, PORTS_MAX = 2;
  const toggled = new Map(); // by key, the groups that the user has opened or closed
  let filter = "All";

  const byName = new Intl.Collator("en", { numeric: true }).compare;
  const title = (card) => card.member || card.name;

  function groupsOf(cards) {
    const groups = new Map();
    for (const card of cards) {
      const key = JSON.stringify([card.host, card.group]);
      if (!groups.has(key)) groups.set(key, { key, host: card.host, ...card.group, cards: [] });
      groups.get(key).cards.push(card);
    }
    for (const group of groups.values()) {
      group.cards.sort((a, b) => needsAttention(b) - needsAttention(a) || (a.tone === "stopped") - (b.tone === "stopped") || byName(title(a), title(b)));
      group.needsAttention = needsAttention(group.cards[0]);
    }
    return [...groups.values()].sort((a, b) => b.needsAttention - a.needsAttention || !a.kind - !b.kind || byName(a.name, b.name) || byName(a.host, b.host));
  }

  function drawCard(link, card) {
    link.className = `card ${card.tone}`;
    const since = moment(card.since_ms), ports = portList(card);
    const today = moment(page.data.marks.at(-1)?.time_ms), isToday = since.day === today.day && since.year === today.year;
    const when = `${card.tone === "running" ? "since" : isToday ? "at" : "on"} ${isToday ? since.clock.slice(0, 5) : since.day}`;
    fillIfChanged(link, [card, when], () => [
      drawing(card.tone),
      el("span.name", {}, el("strong", { title: card.name }, title(card)), el("small", { title: card.image }, card.image)),
      el("span.status", {}, el("span", {}, el("b", {}, card.status), " ", /running|failed|stopped/.test(card.tone) && el("time", {}, when)), el("small", { title: card.detail }, card.detail)),
      el("span.ports", {}, ports.slice(0, PORTS_MAX), ports.length > PORTS_MAX && el("small", {}, `+${ports.length - PORTS_MAX}`)),
      el("span.usage"),
    ]);
    const live = page.live.get(card.id);
    fillIfChanged(link.lastChild, live ?? null, () => [usage(live, "cpu"), usage(live, "memory")]);
  }

  function createGroup({ key }) {
    const summary = el("summary"), group = el("details.group", {}, summary, el("div"));
    summary.onclick = () => toggled.set(key, !group.open);
    return group;
  }

  function drawGroup(element, group, opensByDefault) {
    const counts = TONES.map((tone) => [tone, group.cards.filter((card) => card.tone === tone).length]).filter(([, count]) => count);
    const kind = [GROUP_KINDS[group.kind], group.host].filter(Boolean).join(" on ");
    element.open = toggled.get(group.key) ?? (opensByDefault || group.needsAttention);
    fillIfChanged(element.firstChild, counts, () => [
      el("span.title", {}, el("h3", { title: group.name ?? "" }, group.kind ? groupName(group) : "Standalone"), el("small", {}, kind)),
      ...counts.map(([tone, count]) => el(`span.count.${tone}`, { role: "img", ariaLabel: `${count} ${tone}`, title: `${count} ${tone}` }, drawing(tone), `${count}`)),
    ]);
    reconcile(element.lastChild, group.cards, (card) => card.id, (card) => el("a", { href: `#/containers/${card.id}` }), drawCard);
  }

  function draw() {
    const { cards } = page.data, word = $("search").value.trim().toLowerCase();
    const matching = cards.filter((card) => [card.name, card.member, card.image, card.id.slice(0, 12), card.group?.name, card.host, ...card.ports].join("\n").toLowerCase().includes(word));
    for (const button of $("tones").children) {
      button.ariaPressed = button.value === filter;
      button.lastChild.textContent = matching.filter(FILTERS[button.value]).length;
    }
    const shown = matching.filter(FILTERS[filter]), groups = groupsOf(shown);
    const opensByDefault = !isPhone() || shown.length <= OPEN_ON_PHONE_MAX || groups.length === 1;
    reconcile($("groups"), groups, (group) => group.key, createGroup, (element, group) => drawGroup(element, group, opensByDefault));
    $("groups").classList.toggle("live", page.live.size > 0);
    $("no-containers").textContent = shown.length ? "" : cards.length ? "No container matches." : "There are no containers.";
  }

  fill($("tones"), Object.keys(FILTERS).map((value) => el("button", { type: "button", value, onclick() { filter = value; toggled.clear(); draw(); } }, value, " ", el("small"))));
  $("search").oninput = () => { toggled.clear(); draw(); };
  page.onChange(draw);
  page.addSection({ id: "containers", title: "Containers", show: (id) => showDetails(id) });
})();
