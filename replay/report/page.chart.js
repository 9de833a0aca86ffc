// The picture of events over time: a row for each object. It draws only the rows that are in view, so that a thousand rows
// and 20,000 events move as quickly as ten. page.history.js handles the selection.
const LANE = 26, AXIS = 26, RIGHT = 24;

class Chart {
  // box: scrolls; it has a canvas that stays in view, and a space as high as all rows.
  constructor(box, canvas, space) {
    Object.assign(this, { box, canvas, space, zoom: 1, offset: 0, rows: [], xs: [], marks: [], byRow: [], rowOf: new Map() });
    this.drawn = 0;
    box.addEventListener("scroll", () => this.draw());
  }

  // lanes: the indexes of visible rows. A long period without events is as wide as a few events, so that bursts are visible.
  show(marks, rows, picture, shorten) {
    Object.assign(this, { marks, rows, picture });
    this.rowOf = new Map(rows.map((lane, row) => [lane, row]));
    this.byRow = rows.map(() => []);
    const xs = new Float64Array(marks.length);
    let x = 0;
    marks.forEach((mark, number) => {
      const wait = number ? Math.max(0, mark.time_ms - marks[number - 1].time_ms) : 0;
      x += number ? (shorten ? 1 + Math.log2(1 + wait / 20) : wait) : 0;
      xs[number] = x;
      this.byRow[this.rowOf.get(mark.lane)].push(number);
    });
    const total = x || 1;
    this.xs = xs.map((value) => value / total);
    this.space.style.height = this.box.style.height = `${AXIS + rows.length * LANE + 8}px`;
  }

  get label() { return this.width < 560 ? 96 : 200; }
  get span() { return this.width - this.label - RIGHT - 14; }
  px(number) { return this.label + 14 + (this.xs[number] - this.offset) * this.zoom * this.span; }
  py(row) { return AXIS + row * LANE + LANE / 2 - this.box.scrollTop; }

  zoomBy(factor, around = 0.5) {
    const middle = this.offset + around / this.zoom;
    this.zoom = Math.max(1, Math.min(2000, this.zoom * factor));
    this.moveTo(middle - around / this.zoom);
  }

  moveTo(offset) { this.offset = Math.max(0, Math.min(1 - 1 / this.zoom, offset)); this.draw(); }

  // Scrolls to an event if it is not in view.
  reveal(number) {
    const x = this.xs[number], top = this.rowOf.get(this.marks[number].lane) * LANE;
    if (x < this.offset || x > this.offset + 1 / this.zoom) this.offset = Math.max(0, Math.min(1 - 1 / this.zoom, x - 0.5 / this.zoom));
    const room = this.box.clientHeight - AXIS - LANE;
    if (top < this.box.scrollTop || top > this.box.scrollTop + room) this.box.scrollTop = top - room / 2;
  }

  // Returns the first of some event numbers at or after a position from 0 to 1.
  first(numbers, x) {
    let low = 0, high = numbers.length;
    while (low < high) { const middle = (low + high) >> 1; if (this.xs[numbers[middle]] < x) low = middle + 1; else high = middle; }
    return low;
  }

  // The event under the pointer, or null.
  at(clientX, clientY) {
    const box = this.canvas.getBoundingClientRect(), x = clientX - box.left, y = clientY - box.top;
    const row = Math.floor((y + this.box.scrollTop - AXIS) / LANE), numbers = this.byRow[row];
    if (!numbers || x < this.label || y < AXIS) return null;
    const place = this.first(numbers, this.offset + (x - this.label - 14) / this.zoom / this.span);
    let best = null, least = 16;
    for (const number of numbers.slice(Math.max(0, place - 1), place + 2)) {
      const far = Math.abs(this.px(number) - x);
      if (far < least) { best = number; least = far; }
    }
    return best;
  }

  draw() { if (!this.drawn) this.drawn = requestAnimationFrame(() => { this.drawn = 0; this.paint(); }); }

  paint() {
    const { box, canvas } = this, ratio = window.devicePixelRatio || 1;
    if (!box.clientWidth) return; // another section is shown
    const style = getComputedStyle(document.documentElement);
    this.css = (name) => style.getPropertyValue(name).trim();
    this.width = box.clientWidth; this.height = box.clientHeight;
    if (canvas.width !== this.width * ratio || canvas.height !== this.height * ratio) {
      canvas.width = this.width * ratio; canvas.height = this.height * ratio;
      canvas.style.width = `${this.width}px`; canvas.style.height = `${this.height}px`;
    }
    const pen = this.pen = canvas.getContext("2d");
    pen.setTransform(ratio, 0, 0, ratio, 0, 0);
    pen.clearRect(0, 0, this.width, this.height);
    pen.font = `13px ${style.fontFamily}`; pen.textBaseline = "middle";
    const from = Math.max(0, Math.floor(box.scrollTop / LANE) - 1), to = Math.min(this.rows.length, from + Math.ceil(this.height / LANE) + 2);
    this.clipped(0, AXIS, this.width, () => {
      for (let row = from; row < to; row++) if (row % 2 === 0) { pen.fillStyle = this.css("--odd"); pen.fillRect(0, this.py(row) - LANE / 2, this.width, LANE); }
      this.labels(from, to);
    });
    this.clipped(this.label, AXIS, this.width, () => {
      for (let row = from; row < to; row++) if (this.picture.lanes[this.rows[row]].kind === "swarm") this.leaders(row); else this.bars(row);
      this.arrows();
      for (let row = from; row < to; row++) this.dots(row);
    });
    this.axis();
    this.cursor();
  }

  clipped(x, y, width, draw) {
    this.pen.save(); this.pen.beginPath(); this.pen.rect(x, y, width - x, this.height - y); this.pen.clip();
    draw();
    this.pen.restore();
  }

  labels(from, to) {
    const pen = this.pen;
    for (let row = from; row < to; row++) {
      const lane = this.picture.lanes[this.rows[row]];
      pen.fillStyle = this.css("--ink");
      // The first row of a group names it; the others are indented.
      const heads = lane.group && (!row || this.picture.lanes[this.rows[row - 1]].group !== lane.group);
      const left = lane.group && !heads ? 22 : 10, text = !heads ? lane.label : lane.kind === "node" ? lane.group : `${lane.group}: ${lane.label}`;
      pen.save();
      if (heads) pen.font = `600 ${pen.font}`;
      pen.fillText(this.fitted(text, this.label - left - 6), left, this.py(row));
      if (heads) { pen.fillStyle = this.css("--still"); pen.fillRect(0, this.py(row) - LANE / 2, this.width, 1); }
      pen.restore();
    }
    if (!this.rows.length) { pen.fillStyle = this.css("--soft"); pen.fillText("No event matches these filters.", 14, AXIS + 20); }
  }

  fitted(text, width) {
    while (text.length > 3 && this.pen.measureText(text).width > width) text = `${text.slice(0, -2)}…`;
    return text;
  }

  // The swarm's row has one band for each leader, with its name.
  leaders(row) {
    const pen = this.pen, y = this.py(row), status = (number) => this.marks[number].status;
    const changes = this.byRow[row].filter((number, place, all) => /^led/.test(status(number)) && (!place || status(all[place - 1]) !== status(number)));
    changes.forEach((number, place) => {
      const left = Math.max(this.label, this.px(number)), width = (place + 1 < changes.length ? this.px(changes[place + 1]) : this.width) - left;
      if (width <= 0) return;
      pen.globalAlpha = 0.25; pen.fillStyle = this.css(place % 2 ? "--img" : "--net"); pen.fillRect(left, y - 10, width, 20);
      pen.globalAlpha = 1; pen.fillStyle = this.css("--ink");
      if (width > 50) pen.fillText(this.fitted(width > 130 ? status(number) : status(number).replace("led by ", ""), width - 16), left + 10, y);
    });
  }

  // The state of an object between two of its events, by colour.
  bars(row) {
    const numbers = this.byRow[row], pen = this.pen, y = this.py(row);
    const begin = Math.max(0, this.first(numbers, this.offset) - 1);
    pen.globalAlpha = 0.75;
    for (let place = begin; place < numbers.length; place++) {
      const mark = this.marks[numbers[place]], left = Math.max(this.label - 5, this.px(numbers[place]));
      if (left > this.width) break;
      if (mark.ended || !mark.status) continue;
      const right = place + 1 < numbers.length ? this.px(numbers[place + 1]) : this.width;
      pen.fillStyle = this.css(colourOf(this.picture.lanes[mark.lane].kind, mark));
      pen.fillRect(left, y - 5, Math.max(1, Math.min(right, this.width) - left), 10);
    }
    pen.globalAlpha = 1;
  }

  // Of several events within a pixel, one is drawn, and each failure. A failure is a diamond.
  dots(row) {
    const below = this.picture.lanes[this.rows[row]].kind === "swarm" ? 10 : 0; // its middle has the leaders' names
    const numbers = this.byRow[row], pen = this.pen, y = this.py(row) + below;
    let before = -9;
    for (let place = this.first(numbers, this.offset - 0.01 / this.zoom); place < numbers.length; place++) {
      const number = numbers[place], mark = this.marks[number], x = this.px(number), chosen = number === this.chosen;
      if (x > this.width + 6) break;
      if (x - before < 1 && !mark.bad && !chosen) continue;
      before = x;
      pen.fillStyle = this.css(mark.bad ? "--bad" : "--ink"); pen.strokeStyle = this.css("--panel");
      pen.beginPath();
      if (mark.bad) for (const [dx, dy] of [[0, -7], [7, 0], [0, 7], [-7, 0]]) pen.lineTo(x + dx, y + dy);
      else pen.arc(x, y, 3.4, 0, 7);
      pen.closePath(); pen.fill(); pen.stroke();
      if (chosen) { pen.strokeStyle = this.css("--accent"); pen.lineWidth = 2; pen.beginPath(); pen.arc(x, y, 8.5, 0, 7); pen.stroke(); pen.lineWidth = 1; }
    }
  }

  // Lines from the cause of the selected event, and to its consequences.
  arrows() {
    const pen = this.pen;
    pen.strokeStyle = pen.fillStyle = this.css("--accent"); pen.lineWidth = 1.6;
    for (const [from, to] of this.links || []) {
      const x1 = this.px(from), x2 = this.px(to), y1 = this.py(this.rowOf.get(this.marks[from].lane)), y2 = this.py(this.rowOf.get(this.marks[to].lane));
      const bend = y1 === y2 ? -LANE * 0.8 : 0, middle = (x1 + x2) / 2;
      pen.beginPath(); pen.moveTo(x1, y1); pen.bezierCurveTo(middle, y1 + bend, middle, y2 + bend, x2, y2); pen.stroke();
    }
    pen.lineWidth = 1;
  }

  axis() {
    const pen = this.pen, all = this.marks.length;
    pen.fillStyle = this.css("--panel"); pen.fillRect(0, 0, this.width, AXIS);
    pen.fillStyle = this.css("--soft"); pen.strokeStyle = this.css("--line");
    let low = 0, day = "";
    for (let x = this.label + 14; x < this.width - 70 && all; x += 130) {
      const place = this.offset + (x - this.label - 14) / this.zoom / this.span;
      while (low < all && this.xs[low] < place) low++;
      if (low === all) break;
      const when = moment(this.marks[low].time_ms), text = when.day === day ? when.clock : `${when.day} ${when.clock}`;
      day = when.day;
      pen.fillText(text, x, AXIS / 2);
    }
    pen.beginPath(); pen.moveTo(0, AXIS - 0.5); pen.lineTo(this.width, AXIS - 0.5); pen.stroke();
  }

  cursor() {
    if (this.now === undefined || !this.marks.length) return;
    const x = this.px(this.now), pen = this.pen;
    if (x < this.label || x > this.width) return;
    pen.strokeStyle = pen.fillStyle = this.css("--accent");
    pen.beginPath(); pen.moveTo(x, 0); pen.lineTo(x, this.height); pen.stroke();
    pen.beginPath(); pen.moveTo(x - 5, 0); pen.lineTo(x + 5, 0); pen.lineTo(x, 7); pen.fill();
  }
}

// Returns the style sheet's name of an object's colour.
function colourOf(kind, mark) {
  if (kind === "node") return mark.status === "ready" ? "--running" : mark.bad ? "--bad" : "--still";
  if (kind !== "container" && kind !== "task") return { network: "--net", image: "--img", volume: "--vol" }[kind] || "--still";
  if (/unhealthy/.test(mark.status)) return "--warm";
  if (mark.status === "failed" || (mark.bad && !/^running/.test(mark.status))) return "--bad";
  if (/^running/.test(mark.status)) return "--running";
  return /restart|stop|start|paus|remov/.test(mark.status) ? "--warm" : "--still";
}
