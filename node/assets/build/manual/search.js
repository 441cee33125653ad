// Finds the sections that have every word. The index is fetched when somebody begins to search.
const MATCHES_MAX = 12
const AROUND = 60

const box = document.querySelector('search')
const input = Object.assign(document.createElement('input'), { type: 'search', placeholder: 'Search' })
input.setAttribute('aria-label', 'Search the manual')
const list = document.createElement('ul')
list.hidden = true
box.append(input, list)

let index
const fetched = () => (index ??= fetch('search.json').then((answer) => answer.json()))
input.addEventListener('focus', fetched)

const found = (sections, words) => {
  const matches = []
  for (const [address, title, text] of sections) {
    const [inTitle, all] = [title.toLowerCase(), `${title} ${text}`.toLowerCase()]
    if (words.every((word) => all.includes(word))) {
      matches.push({ address, title, text, weight: words.filter((word) => inTitle.includes(word)).length })
    }
  }
  return matches.sort((a, b) => b.weight - a.weight).slice(0, MATCHES_MAX)
}

const shown = ({ address, title, text }, word) => {
  const link = Object.assign(document.createElement('a'), { href: address, textContent: title })
  const at = Math.max(text.toLowerCase().indexOf(word), 0)
  const piece = text.slice(Math.max(at - AROUND, 0), at + 2 * AROUND)
  link.append(Object.assign(document.createElement('small'), { textContent: piece }))
  const item = document.createElement('li')
  item.append(link)
  return item
}

input.addEventListener('input', async () => {
  const asked = input.value
  const words = asked.toLowerCase().split(/\s+/).filter(Boolean)
  const sections = await fetched()
  // Somebody may have typed on meanwhile.
  if (asked !== input.value) return
  const matches = words.length ? found(sections, words) : []
  const nothing = Object.assign(document.createElement('li'), { textContent: 'Nothing has all of these words.' })
  list.replaceChildren(...(matches.length ? matches.map((match) => shown(match, words[0])) : [nothing]))
  list.hidden = !words.length
})

const close = () => (list.hidden = true)
box.addEventListener('keydown', (event) => {
  const links = [...list.querySelectorAll('a')]
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key]
  if (event.key === 'Escape') close()
  if (event.key === 'Enter' && event.target === input) links[0]?.click()
  if (step) {
    event.preventDefault()
    const next = links.indexOf(document.activeElement) + step
    ;(next < 0 ? input : links[Math.min(next, links.length - 1)])?.focus()
  }
})
box.addEventListener('click', (event) => event.target.closest('a') && close())
document.addEventListener('click', (event) => box.contains(event.target) || close())
document.addEventListener('keydown', (event) => {
  if (event.key === '/' && !event.target.closest('input')) {
    event.preventDefault()
    input.focus()
  }
})
