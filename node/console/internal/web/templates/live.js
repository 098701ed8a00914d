// Each event is the whole page again. This script takes from it the elements with data-part, and puts each in the
// place of the one with the same id. Without it, a page shows what was true when it was loaded.
const live = document.getElementById("live"), lost = document.getElementById("lost")
let stream

function update(event) {
  const next = document.createElement("template")
  next.innerHTML = event.data
  document.dispatchEvent(new CustomEvent("parts", {detail: next.content})) // for the script of times
  live.hidden = false
  lost.hidden = true
  for (const part of next.content.querySelectorAll("[data-part]")) {
    const now = document.getElementById(part.id)
    if (!now || now.isEqualNode(part) || now.contains(document.activeElement)) continue // never take away what is in use
    // A slot is replaced only when its content appears or disappears. In between, the parts within it are updated.
    if (part.dataset.part === "slot" && now.hasChildNodes() === part.hasChildNodes()) continue
    if (now.role === "status") now.replaceChildren(...part.childNodes) // it stays, so that it is read aloud
    else now.replaceWith(part)
  }
}

function listen() {
  stream = new EventSource(document.querySelector("main").dataset.live)
  stream.onmessage = update
  stream.onerror = () => { live.hidden = true; lost.hidden = false } // the browser tries again by itself
  stream.addEventListener("expired", () => { stream.close(); location.reload() })
}

if (!document.hidden) listen()
document.addEventListener("visibilitychange", () => document.hidden ? stream?.close() : listen())
