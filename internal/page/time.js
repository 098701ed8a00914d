// Shows each time element in the reader's zone, also those that come later. Its text says which parts are wanted:
// a date, a clock, seconds. Its title has UTC, and a button shows all times in UTC.
const own = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "UTC"
const line = document.getElementById("zone"), written = new WeakMap
let zone = own, formats
try { zone = localStorage.getItem("iapmesh-utc") ? "UTC" : own } catch {}

function parts(at) {
  formats ??= ["en-US", "en-GB"].map(language => new Intl.DateTimeFormat(language, {timeZone: zone, year: "numeric",
    month: "long", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23", timeZoneName: "short"}))
  // One of the two knows EST, and the other CET.
  const [us, gb] = formats.map(f => Object.fromEntries(f.formatToParts(at).map(p => [p.type, p.value])))
  return us.timeZoneName.startsWith("GMT") ? gb : us
}

function inZone(at, text, on, now) {
  const p = parts(at), clock = text.match(/\d\d:\d\d(:\d\d)?(\.\d+)?( UTC|Z)?/), words = []
  if (text.trim() != clock?.[0]) {
    const date = `${p.day} ${p.month}` + (p.year == now.year ? "" : " " + p.year)
    words.push(date == `${now.day} ${now.month}` ? "today" : (on ? "on " : "") + date)
  }
  if (!clock) return words
  words.push(`${p.hour}:${p.minute}${clock[1] ? ":" + p.second : ""} `)
  return [words.join(", "), Object.assign(document.createElement("span"), {textContent: p.timeZoneName})]
}

function show(root) {
  const now = parts(new Date)
  for (const e of root.querySelectorAll("time[datetime], [data-clock]")) {
    const stamp = e.dataset.clock ?? e.dateTime, at = new Date(stamp)
    if (written.get(e) == zone + stamp || !/^\d{4}-.+T.+(Z|[+-]\d\d:\d\d)$/.test(stamp) || isNaN(at)) continue
    written.set(e, zone + stamp)
    const text = e.dataset.utc ??= e.textContent
    if (e.dataset.clock) { // a chart cannot have time elements
      const p = parts(at)
      e.textContent = text.replace(/\d\d:\d\d/, `${p.hour}:${p.minute}`)
    } else {
      e.replaceChildren(...inZone(at, text, "on" in e.dataset, now))
      e.title = at.toISOString().slice(0, 19).replace("T", " ") + " UTC"
    }
  }
}

function showAll() {
  formats = null
  show(document)
  line.hidden = own == "UTC"
  line.firstChild.textContent = `Times are in ${zone}.`
  line.lastChild.textContent = `Show them in ${zone == own ? "UTC" : own}`
  // A form with dates names the zone, and sends it.
  for (const e of document.querySelectorAll("[data-zone]")) e[e.matches("input") ? "value" : "textContent"] = zone
}

line.lastChild.onclick = () => {
  zone = zone == own ? "UTC" : own
  try { localStorage.setItem("iapmesh-utc", zone == own ? "" : "yes") } catch {}
  showAll()
}
showAll()
new MutationObserver(() => show(document)).observe(document.body, {childList: true, subtree: true})
// A live page has its next parts changed before it compares them with those that it shows.
document.addEventListener("parts", event => show(event.detail))
