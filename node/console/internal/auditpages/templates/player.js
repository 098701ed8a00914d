// Plays the frames that the server has rendered: audit/replay/film.go has their form. Recorded text reaches the
// page only as textContent. Without this script, the page has the transcript.
(() => {
  const [player, screen, play, seek, clock, speed, skip, marks, ticks, transcript] =
    "player screen play seek clock speed skip marks ticks transcript".split(" ").map(id => document.getElementById(id))
  const {rows, frames} = JSON.parse(document.getElementById("film").textContent)
  const longestIdle = 2000 // milliseconds
  const markTimes = [...marks?.options ?? []].slice(1).map(option => +option.value)
  const start = Math.min(frames[0][0], ...markTimes), end = Math.max(+player.dataset.end, start + 1)
  const lines = [...transcript.querySelectorAll(":scope > p")].sort((a, b) => a.dataset.at - b.dataset.at)
  const cursor = document.createElement("i"), drawn = []
  let now = start, next = 0, wanted = [], line, timer

  // time writes milliseconds as the transcript does.
  function time(ms) {
    const s = Math.floor(ms / 1000), two = n => String(Math.floor(n)).padStart(2, "0")
    return (s < 3600 ? Math.floor(s / 60) : Math.floor(s / 3600) + ":" + two(s / 60 % 60)) + ":" + two(s % 60)
  }

  function rowOf(spans = []) {
    const row = document.createElement("div")
    for (let i = 0; i < spans.length; i += 2) {
      const span = row.appendChild(document.createElement("span"))
      span.textContent = spans[i]
      span.className = spans[i + 1]
    }
    return row
  }

  function draw([, columns, height, x, y]) {
    screen.style.setProperty("--columns", columns)
    screen.style.setProperty("--rows", height)
    while (drawn.length > height) drawn.pop().element.remove()
    for (let i = 0; i < height; i++) {
      if (drawn[i] && drawn[i].row === wanted[i]) continue
      const element = rowOf(rows[wanted[i]])
      if (drawn[i]) drawn[i].element.replaceWith(element)
      else cursor.before(element)
      drawn[i] = {element, row: wanted[i]}
    }
    cursor.hidden = x < 0 || next == 0
    cursor.style.left = x + "ch"
    cursor.style.top = y * 1.2 + "em"
    const box = screen.parentNode, top = cursor.offsetTop // a tall screen scrolls to its cursor
    if (!cursor.hidden && (top < box.scrollTop || top > box.scrollTop + box.clientHeight - 30)) box.scrollTop = top - box.clientHeight / 2
  }

  // follow marks the newest line of the transcript, and scrolls only the transcript to it.
  function follow() {
    const newest = lines.findLast(p => p.dataset.at <= now)
    if (newest == line) return
    line?.classList.remove("now")
    line = newest
    line?.classList.add("now")
    const top = (line?.offsetTop ?? 0) - transcript.scrollTop
    if (top < 0 || top > transcript.clientHeight - 40) transcript.scrollTop += top - transcript.clientHeight / 3
  }

  function goTo(ms) {
    if (ms < now) [next, wanted] = [0, []]
    now = Math.min(Math.max(ms, start), end)
    for (; next < frames.length && frames[next][0] <= now; next++) {
      for (let i = 5; i < frames[next].length; i += 2) wanted[frames[next][i]] = frames[next][i + 1]
    }
    draw(frames[Math.max(next - 1, 0)])
    seek.value = now
    clock.textContent = time(now) + " / " + time(end)
    // A screen reader would speak each change while the slider has the focus.
    if (!timer || document.activeElement != seek) seek.ariaValueText = time(now) + " of " + time(end)
    follow()
  }

  function pause() {
    timer = clearInterval(timer)
    play.textContent = "Play"
  }

  function toggle() {
    if (timer) return pause()
    if (now >= end) goTo(start)
    play.textContent = "Pause"
    let last = performance.now(), idle = 0
    timer = setInterval(() => {
      const before = next, step = (performance.now() - last) * speed.value
      last = performance.now()
      idle += step
      goTo(Math.max(now + step, skip.checked && idle >= longestIdle ? frames[next]?.[0] ?? end : 0))
      if (next != before) idle = 0
      if (now >= end) pause()
    }, 30)
  }

  play.onclick = toggle
  document.getElementById("finish").onclick = () => goTo(end)
  Object.assign(document.getElementById("enlarge"), {
    hidden: !document.fullscreenEnabled,
    onclick: () => document.fullscreenElement ? document.exitFullscreen() : player.requestFullscreen(),
  })
  Object.assign(seek, {min: start, max: end, oninput: () => goTo(+seek.value)})
  seek.onkeydown = event => { // the slider's own step is a millisecond
    const seconds = {ArrowLeft: -5, ArrowDown: -5, ArrowRight: 5, ArrowUp: 5}[event.key]
    if (!seconds || event.altKey || event.metaKey) return
    event.preventDefault()
    goTo(now + seconds * 1000)
    seek.ariaValueText = time(now) + " of " + time(end)
  }
  player.onkeydown = event => {
    if (event.key != " " || event.target != seek && event.target != screen.parentNode) return
    event.preventDefault()
    toggle()
  }
  marks?.addEventListener("change", () => marks.value && goTo(+marks.value))
  marks?.addEventListener("blur", () => marks.value = "")
  for (const at of markTimes) {
    ticks.appendChild(document.createElement("i")).style.left = 100 * (at - start) / (end - start) + "%"
  }
  transcript.classList.add("seeks")
  transcript.onclick = event => event.target.tagName == "B" && goTo(+event.target.parentNode.dataset.at + 50)
  screen.append(cursor)
  player.hidden = false

  // A search result opens at its line.
  const match = document.getElementById("match")
  goTo(match ? +match.dataset.at + 50 : frames[0][0])
  if (match) {
    match.closest("details")?.setAttribute("open", "")
    transcript.scrollTop = match.offsetTop - transcript.clientHeight / 3
  }
})()
