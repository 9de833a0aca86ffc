// The section "Disk" (disk_usage.py). The engine walks through all volumes for it, so it is measured only on request.
(() => {
  const bar = (part, whole) => el("div.bar", {}, el("div", { style: `width: ${100 * part / (whole || 1)}%` }));

  function entry(kind, largest) {
    const facts = [counted(kind.count, "object"), kind.reclaimable && `${size(kind.reclaimable)} reclaimable`].filter(Boolean);
    return el("li.panel", {},
      el("div.sized", {}, el("h3", {}, `${kind.title} `, el("small", {}, facts.join(", "))), el("b", {}, size(kind.size))),
      kind.size && bar(kind.size, largest),
      kind.largest.map(([name, bytes]) => el("p.sized", {}, el("span", {}, shortName(name)), el("span", {}, size(bytes)))));
  }

  async function measure() {
    if ($("measure").disabled) return;
    $("measure").disabled = true;
    fill($("disk-space"), "Measuring…");
    try {
      const { root, total, free, kinds } = await page.request("disk");
      fill($("disk-space"), el("h2", {}, `${size(free)} of ${size(total)} free`), el("small", {}, `on the disk of ${root}, at ${moment(Date.now()).clock}`));
      fill($("disk-users"), kinds.map((kind) => entry(kind, kinds[0].size)));
    } catch (error) {
      fill($("disk-space"), el("p.error", {}, `Cannot measure the disk: ${error.message}`));
      fill($("disk-users"));
    }
    $("measure").disabled = false;
  }

  $("measure").onclick = measure;
  page.addEngineSection({ id: "disk", title: "Disk", show: measure });
})();
