// Finds the sections that contain every search term. The index is fetched when the search box gets focus.
const MATCHES_MAX = 12
const AROUND = 60

const box = document.querySelector('search')
const input = Object.assign(document.createElement('input'), { type: 'search', placeholder: 'Search' })
input.setAttribute('aria-label', 'Search the manual')
const list = document.createElement('ul')
list.hidden = true
box.append(input, list)

let index
const fetched = () => (index ??= fetch('search.json').then((response) => response.json()))
input.addEventListener('focus', fetched)

// A page's title ranks above a section's heading, which ranks above any number of occurrences in the text.
const score = ({ address, title, text }, word) => {
  if (title.toLowerCase().includes(word)) return address.includes('#') ? 2 : 3
  return 1 - 1 / text.toLowerCase().split(word).length
}

const search = (sections, words) => {
  const total = (section) => words.reduce((sum, word) => sum + score(section, word), 0)
  return sections
    .map(([address, title, text]) => ({ address, title, text }))
    .filter((section) => words.every((word) => score(section, word) > 0))
    .sort((a, b) => total(b) - total(a))
    .slice(0, MATCHES_MAX)
}

const render = ({ address, title, text }, word) => {
  const link = Object.assign(document.createElement('a'), { href: address, textContent: title })
  const at = Math.max(text.toLowerCase().indexOf(word), 0)
  const piece = text.slice(Math.max(at - AROUND, 0), at + 2 * AROUND)
  link.append(Object.assign(document.createElement('small'), { textContent: piece }))
  const item = document.createElement('li')
  item.append(link)
  return item
}

input.addEventListener('input', async () => {
  const query = input.value
  const words = query.toLowerCase().split(/\s+/).filter(Boolean)
  const sections = await fetched()
  // The query may have changed while the index was loading.
  if (query !== input.value) return
  const matches = words.length ? search(sections, words) : []
  const nothing = Object.assign(document.createElement('li'), { textContent: 'No results.' })
  list.replaceChildren(...(matches.length ? matches.map((match) => render(match, words[0])) : [nothing]))
  list.hidden = !words.length
})

// Keep the current page visible in the sidebar.
const sidebar = document.querySelector('nav')
sidebar.scrollTop = sidebar.querySelector('[aria-current]').offsetTop - sidebar.clientHeight / 2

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
