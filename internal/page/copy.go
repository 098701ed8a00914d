package page

// {{template "copy" .}} shows text that users may want to copy, such as a request ID or a command. A page
// that uses it must end with {{template "copy-script"}}. Without JavaScript there is no button, and clicking
// the text selects all of it.
//
// The script is inline, and the content security policy allows it by hash. It therefore also works on hosts
// that do not serve PathScript: behind an ingress, and on hosts without a route.

const copyText = `{{define "copy"}}<span class="copy"><code>{{.}}</code> ` +
	`<button type="button" class="quiet" data-copy hidden><span aria-live="polite">Copy</span>` +
	`<span class="vh"> {{.}}</span></button></span>{{end}}` +
	`{{define "copy-script"}}<script>` + copyScript + `</script>{{end}}`

// copyScript uses execCommand, because a page in a frame may not use navigator.clipboard. It also implements
// Link.Fragment.
const copyScript = `for (const button of document.querySelectorAll("[data-copy]")) {
  const label = button.firstChild
  button.hidden = false
  button.onclick = () => {
    getSelection().selectAllChildren(button.previousElementSibling)
    label.textContent = document.execCommand("copy") ? "Copied" : "Selected"
    setTimeout(() => label.textContent = "Copy", 3000)
  }
}
for (const link of document.querySelectorAll("a[data-fragment]")) link.hash = location.hash`
