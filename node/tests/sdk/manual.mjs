// Searches the manual, follows old links and copies an example in Chromium. Argument: a node's base URL.
import assert from 'node:assert/strict'

import { PATIENCE, copiedBy, newPage, play } from './chromium.mjs'

const FIRST_RESULTS = {
  join: 'join',
  quorum: 'quorum',
  failover: 'failover',
  backup: 'backup',
  SSO: 'users',
  TLS: 'tls',
  egress: 'network',
  quota: 'organizations',
  upgrade: 'upgrade',
  Kubernetes: 'kubernetes',
  'rate limits': 'organizations#rate-limits',
}
const docs = `${process.argv[2]}/docs`

await play(async () => {
  const page = await newPage()
  for (const [query, expected] of Object.entries(FIRST_RESULTS)) {
    await page.goto(`${docs}/`, PATIENCE)
    await page.focus('search input')
    await page.keyboard.sendCharacter(query)
    const link = await page.waitForSelector('search li a', PATIENCE)
    assert.equal(await link.evaluate((link) => link.getAttribute('href')), expected, query)
  }
  await page.goto(`${docs}/operating#upgrading`, PATIENCE)
  await page.waitForSelector('h1#upgrade', PATIENCE)

  await page.goto(`${docs}/first-steps`, PATIENCE)
  const copied = await copiedBy(page, '.example button')
  assert.ok(copied.startsWith('atoll login') && copied.includes(process.argv[2]), copied)
})
