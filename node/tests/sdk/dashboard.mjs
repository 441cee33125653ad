// A person's working day in the dashboard of a node that owns none of their sandboxes.
// Arguments: API key, the node's base URL, a region that is not the node's.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { totalmem } from 'node:os'

import { PATIENCE, copiedBy, newPage, opened, play, watch } from './chromium.mjs'
import { api, base, driver, key } from './dashboard/driver.mjs'

const region = process.argv[4]
// A key that is wrong, a terminal that is there already, a sandbox that is deleted while the page asks for it.
const EXPECTED = { 401: '/api-keys/current', 409: '/process/pty', 404: '/sandbox/' }
// Tried beside its copy, it is deleted afterwards.
const isParent = (answer) => answer.status() === 400 && answer.request().method() === 'DELETE'
const page = await newPage((answer) => isParent(answer) || answer.url().includes(EXPECTED[answer.status()] ?? 'nothing else'))

const { press, confirm, closed, write, shows, lacks, follow, see, withControl } = driver(page)

async function logIn() {
  await page.goto(`${base}/#`, PATIENCE)
  await shows('API key')
  await write('API key', 'dtn_wrong')
  await press('Log in')
  await shows('Invalid API key.')
  await page.goto(`${base}/dashboard/#key=${key}`, PATIENCE)
  await page.reload()
  assert.equal(await page.evaluate(() => localStorage.length), 0, 'nobody is logged in by a link alone')
  await page.goto('about:blank')
  await page.goto(`${base}/dashboard/#key=${key}`, PATIENCE)
  await press('Log in')
  await shows('Sandboxes')
  assert.ok(!page.url().includes(key), page.url())
}

async function served() {
  const ask = (path, coding) => fetch(`${base}/dashboard${path}`, { headers: { 'accept-encoding': coding } })
  const [page, packed, missing] = await Promise.all([ask('/sandboxes/x', 'identity'), ask('/', 'gzip'), ask('/assets/x.js', 'gzip')])
  assert.match(await page.text(), /<title>Atoll/)
  assert.deepEqual([page, packed].map((answer) => answer.headers.get('content-encoding')), [null, 'gzip'])
  assert.match(page.headers.get('content-security-policy'), /frame-ancestors 'none'/)
  assert.equal(missing.status, 404)
}

async function create() {
  await press('New sandbox')
  await write('Name', 'by-hand')
  await page.waitForSelector(`select[name="target"] option[value="${region}"]`, PATIENCE)
  await page.select('select[name="target"]', region)
  await write('Environment variables', 'GREETING=hello\nEMPTY=')
  await press('Create')
  await shows('GREETING=hello')
}

async function terminal() {
  await see('Terminal')
  await page.waitForSelector('.xterm-helper-textarea', PATIENCE)
  await shows('$')
  await page.keyboard.type('echo "<b>$GREETING</b>" > page.html; python3 -m http.server 8000 &\n')
  await shows('8000')
}

async function files() {
  await see('Files')
  await press('page.html')
  await press('Content', 'textbox')
  assert.deepEqual(await page.$$eval('.cm-line', (lines) => lines.map((line) => line.textContent)), ['<b>hello</b>', ''])
  await withControl('a')
  await page.keyboard.sendCharacter('<b>changed by hand</b>')
  await shows('unsaved')
  await press('Save')
  await lacks('unsaved')
}

async function services() {
  await see('Services')
  await press('New service')
  await write('Name', 'worker')
  await write('Command', 'echo "<i>$GREETING</i>"; sleep 999')
  await confirm('Create')
  await closed()
  await shows('<i>hello</i>')
  await press('Timestamps', 'checkbox')
  await shows('Z <i>hello</i>')
  await press('Remove')
  await confirm('Remove')
  await closed()
  await shows('No services yet.')
}

async function preview() {
  await see('Overview')
  // The program has no icon.
  const port = watch(await opened(() => press('Open 8000')), (answer) => answer.url().endsWith('/favicon.ico'))
  await port.waitForFunction(() => document.body?.innerText.includes('page.html'), PATIENCE)
  await port.goto(new URL('/page.html', port.url()).href, PATIENCE)
  assert.equal(await port.evaluate(() => document.querySelector('b').innerText), 'changed by hand')
  await port.close()
}

async function copies() {
  await press('Fork')
  await write('Fork name', 'by-hand-copy')
  await page.locator('::-p-aria([role="dialog"]) >>> ::-p-aria(Fork[role="button"])').click()
  await shows('Forked from')
  await page.waitForFunction(() => {
    const tree = document.querySelector('[aria-label="Fork tree"]')
    return tree?.querySelector('a')?.innerText === 'by-hand' && tree.querySelector('ul [aria-current]')?.innerText === 'by-hand-copy'
  }, PATIENCE)
  await press('Snapshot')
  await write('Name', 'by-hand-snapshot')
  await press('Create')
  await shows('New snapshot')
  await page.goBack()
  await shows('Snapshots of this sandbox')
  await shows('by-hand-snapshot')
  await see('Files')
  await shows('page.html')
  await follow('Sandboxes')
  await shows('by-hand-copy')
}

async function keys() {
  await follow('API keys')
  await press('New key')
  await write('Name', 'by-hand')
  await press('Create')
  await shows('It will not be shown again.')
  const made = await page.evaluate(() => document.body.innerText.match(/dtn_[0-9a-f]{64}/)?.[0])
  const asked = () => fetch(`${base}/api/api-keys/current`, { headers: { authorization: `Bearer ${made}` } })
  assert.equal((await asked()).status, 200)
  await press('Hide the key')
  await lacks(made)
}

/** Other trials share the cluster, so a list has rows, or says what it is for. */
async function lists() {
  for (const [name, words] of [
    ['Snapshots', 'New snapshot'],
    ['Volumes', 'No volumes yet.'],
    ['Secrets', 'No secrets yet.'],
    ['Registries', 'No registries yet.'],
    ['Webhooks', 'No recent messages.'],
  ]) {
    await follow(name)
    await page.waitForFunction(
      (name, words) =>
        document.querySelector('main h2')?.innerText === name &&
        (document.querySelector('main tbody tr') || document.body.innerText.includes(words)),
      PATIENCE,
      name,
      words,
    )
  }
}

async function theRest() {
  for (const [name, words] of [
    ['Limits', 'Top sandboxes by usage'],
    ['Cluster', 'Raft groups'],
    ['Overview', 'Recent activity'],
  ]) {
    await follow(name)
    await shows(words)
  }
}

async function topology() {
  const { nodes, latencies } = await api('GET', '/cluster')
  const cpus = readFileSync('/proc/stat', 'utf8').match(/^cpu\d/gm).length
  for (const { host } of nodes.map(({ load }) => load)) {
    assert.deepEqual([host.cpus, host.memoryMib], [cpus, Math.floor(totalmem() / 2 ** 20)])
    assert.ok(host.memoryUsedMib > 0 && host.memoryUsedMib < host.memoryMib)
  }
  assert.ok(latencies.some(({ from, to, roundTripMicros }) => from === region && to !== region && roundTripMicros > 0))
  await follow('Cluster')
  for (const text of [`of ${cpus} core`, `To ${region}`, `Region ${region} cannot survive a node failure`, 'Replication']) await shows(text)
  await press('Add node')
  await press('Create join command')
  assert.match(await copiedBy(page, '[aria-label="Copy"]'), /^sudo sh install\.sh join (--peer \S+ )?--token \S{32,} --region [a-z]+$/)
  await confirm('Close')
  await closed()

  await page.evaluate(() => dispatchEvent(new Event('offline')))
  await shows('Health of 3 nodes unknown')
  await page.evaluate(() => dispatchEvent(new Event('online')))
  await shows('3 of 3 nodes up')
}

async function drain() {
  const nodes = (await api('GET', '/cluster')).nodes
  const home = nodes.find((node) => nodes.some((other) => other !== node && other.region === node.region)).region
  const { id, runnerId } = await api('POST', '/sandbox', { name: 'wanderer', target: home })
  const owner = nodes.find((node) => node.id === runnerId).name
  await page.waitForSelector(`section[aria-label="${owner}"] ::-p-text(wanderer)`, PATIENCE)
  const cordon = `/cluster/nodes/${runnerId}/cordon`
  const choose = async (action) => {
    await page.waitForSelector('[role="menu"]', { ...PATIENCE, hidden: true })
    await press(`Actions for ${owner}`)
    await press(action, 'menuitem')
  }
  try {
    await choose('Cordon')
    await shows(`${owner} is cordoned`)
    await choose('Drain')
    await confirm('Drain')
    await confirm('Done')
    await closed()
    await shows(`wanderer has moved from ${owner} to`)
    await choose('Uncordon')
    await shows(`${owner} is ready`)
  } finally {
    await api('DELETE', cordon)
    await api('DELETE', `/sandbox/${id}`)
  }
}

async function byKeyboard() {
  const focused = () => page.evaluate(() => document.activeElement.innerText)
  await page.goto(`${base}/dashboard/sandboxes`, PATIENCE)
  await shows('New sandbox')
  assert.equal(await page.title(), 'Sandboxes · Atoll')
  await page.keyboard.press('Tab')
  assert.equal(await focused(), 'Skip to content')
  await page.keyboard.press('Enter')
  await page.keyboard.press('Tab')
  assert.equal(await focused(), 'New sandbox')
}

/** More than a page of them. */
async function many() {
  const COUNT = 52
  const labels = { dashboard: 'many' }
  for (let number = 0; number < COUNT; number++) {
    const { id } = await api('POST', '/sandbox', { name: `many-${String(number).padStart(2, '0')}`, labels, target: region })
    await api('POST', `/sandbox/${id}/stop`)
  }
  const has = (count, first) =>
    page.waitForFunction(
      (count, first) => document.querySelectorAll('tbody a').length === count && document.querySelector('tbody a').innerText === first,
      PATIENCE,
      count,
      first,
    )
  await write('Label', 'dashboard=many')
  await (await page.waitForSelector('::-p-aria(Sort)', PATIENCE)).select('by name')
  await has(50, 'many-00')
  await press('Next')
  await has(2, 'many-50')
  await api('DELETE', '/sandbox/many-50')
  await has(1, 'many-51')
  await press('Previous')
  await has(50, 'many-00')
  await press('Select all matches')
  await press('Delete 51')
  await page.locator('::-p-aria([role="dialog"]) >>> ::-p-aria(Delete 51[role="button"])').click()
  await shows('No matching sandboxes.')
  await page.reload()
  await shows('by-hand-copy')
}

async function cleanUp() {
  await api('DELETE', '/snapshots/by-hand-snapshot')
  await follow('Sandboxes')
  await write('Name prefix', 'by-hand')
  // Until the filter has been at work, rows move away under the mouse.
  await page.waitForFunction(() => {
    const names = [...document.querySelectorAll('tbody a')].map((link) => link.innerText)
    return names.length === 2 && names.every((name) => name.startsWith('by-hand'))
  }, PATIENCE)
  for (const name of ['by-hand', 'by-hand-copy']) await page.locator(`::-p-aria(Select ${name}[role="checkbox"])`).click()
  await press('Delete 2')
  await page.locator('::-p-aria([role="dialog"]) >>> ::-p-aria(Delete 2[role="button"])').click()
  await shows('No matching sandboxes.')
  await press('Log out')
  await shows('API key')
}

await play(async () => {
  for (const part of [served, logIn, create, terminal, files, services, preview, copies, keys, lists, theRest, topology, drain, byKeyboard, many, cleanUp]) {
    await part()
    console.log(part.name)
  }
})
