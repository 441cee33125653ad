// Checks every page with axe-core in light mode, in dark mode and at a phone's width.
// If ATOLL_SCREENSHOTS names a directory, it also saves a screenshot of each.
import { readFileSync } from 'node:fs'

import { PATIENCE, complaints, newPage, play } from '../chromium.mjs'
import { api, base, driver, key } from './driver.mjs'

const RULES = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa']
const DESKTOP = { width: 1280, height: 800 }
const MODES = [
  ['phone', 'light', { width: 375, height: 800 }],
  ['dark', 'dark', DESKTOP],
  ['light', 'light', DESKTOP],
]
const DIALOGS = { Sandboxes: 'New sandbox', 'API keys': 'New key', Members: 'New role', Cluster: 'Add node' }

const page = await newPage()
const { press, confirm, closed, follow, see, logInWith } = driver(page)
const texts = (selector) => page.$$eval(selector, (elements) => elements.map((element) => element.innerText))

/** Runs in the page. */
async function findProblems(runOnly) {
  const { violations } = await window.axe.run(document.querySelector('[role="dialog"]') ?? document, { runOnly, resultTypes: ['violations'] })
  const problems = violations.map(({ id, nodes: [node] }) => `${id}: ${node.html}\n${node.failureSummary}`)
  if (document.documentElement.scrollWidth > innerWidth) problems.push('the page scrolls horizontally')
  const clipped = [...document.querySelectorAll('td button')].find((button) => button.getBoundingClientRect().right > innerWidth)
  if (clipped) problems.push(`a row's action is off screen: ${clipped.ariaLabel ?? clipped.innerText}`)
  return problems
}

/** Runs in the page. */
async function isSettled() {
  for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame)
  return !document.querySelector('[aria-busy="true"]') && !document.getAnimations().some((animation) => animation instanceof CSSTransition)
}

async function check(name) {
  await page.waitForNetworkIdle({ idleTime: 200, timeout: PATIENCE.timeout })
  for (const [mode, scheme, viewport] of MODES) {
    await page.setViewport(viewport)
    await page.emulateMediaFeatures([
      { name: 'prefers-color-scheme', value: scheme },
      { name: 'prefers-reduced-motion', value: 'reduce' },
    ])
    await page.waitForFunction(isSettled, PATIENCE)
    for (const problem of await page.evaluate(findProblems, RULES)) complaints.push(`${name} (${mode}): ${problem}`)
    if (process.env.ATOLL_SCREENSHOTS) await page.screenshot({ path: `${process.env.ATOLL_SCREENSHOTS}/${mode}-${name}.png` })
  }
}

async function navigationPages() {
  for (const name of await texts('nav a:not([target])')) {
    await follow(name)
    await page.waitForSelector(`main h2::-p-text(${name})`, PATIENCE)
    await check(name)
    if (!DIALOGS[name]) continue
    await press(DIALOGS[name])
    await page.waitForSelector('[role="dialog"]', PATIENCE)
    await check(DIALOGS[name])
    await confirm('Close')
    await closed()
  }
}

async function sandboxTabs(id) {
  await page.goto(`${base}/dashboard/sandboxes/${id}`, PATIENCE)
  await page.waitForSelector('[role="tab"]', PATIENCE)
  for (const name of await texts('[role="tab"]')) {
    await see(name)
    await page.waitForSelector(`[aria-selected="true"] ::-p-text(${name})`, PATIENCE)
    if (name === 'Files') await press('.profile')
    await check(`Sandbox ${name}`)
  }
}

await play(async () => {
  await page.evaluateOnNewDocument(readFileSync(`${process.env.ATOLL_DASHBOARD_TOOLS}/axe-core/axe.min.js`, 'utf8'))
  for (const [name, path] of Object.entries({ Manual: 'docs/first-steps', 'Manual tables': 'docs/limits', Login: 'dashboard/' })) {
    await page.goto(`${base}/${path}`, PATIENCE)
    await page.waitForSelector('main', PATIENCE)
    await check(name)
  }
  const { id } = await api('POST', '/sandbox', {})
  try {
    await logInWith(key)
    await navigationPages()
    await sandboxTabs(id)
    await page.close()
  } finally {
    await api('DELETE', `/sandbox/${id}`)
  }
})
