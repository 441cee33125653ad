// Fills in this node's address, and adds a copy button to each example.
const ADDRESS_PLACEHOLDER = 'https://NODE:9101'
const CONFIRMATION_MS = 2000

/** The Clipboard API needs HTTPS. Otherwise, fall back to copying the selection. */
async function copy(code) {
  if (isSecureContext) return navigator.clipboard.writeText(code.textContent.trimEnd())
  getSelection().selectAllChildren(code)
  if (!document.execCommand('copy')) throw new Error('the browser refused to copy the text')
}

function addCopyButton(code) {
  const button = Object.assign(document.createElement('button'), { textContent: 'Copy', ariaLive: 'polite' })
  button.addEventListener('click', async () => {
    button.textContent = await copy(code).then(() => 'Copied', () => 'Copy failed')
    setTimeout(() => (button.textContent = 'Copy'), CONFIRMATION_MS)
  })
  const wrapper = Object.assign(document.createElement('div'), { className: 'example' })
  code.parentElement.replaceWith(wrapper)
  wrapper.append(code.parentElement, button)
}

for (const code of document.querySelectorAll('main code')) {
  // On its own, the placeholder is the subject of an explanation.
  if (code.textContent !== ADDRESS_PLACEHOLDER) code.textContent = code.textContent.replaceAll(ADDRESS_PLACEHOLDER, location.origin)
}
// Text blocks show output.
document.querySelectorAll('pre > code:not(.language-text)').forEach(addCopyButton)
// Keyboard users need focus to scroll wide content.
for (const block of document.querySelectorAll('pre, .table')) block.tabIndex = 0
