// Allows denied hosts from a sandbox's egress log.
import assert from 'node:assert/strict'

import { PATIENCE, newPage, play } from '../chromium.mjs'
import { api, base, driver, exec, key } from './driver.mjs'

const page = await newPage(() => false)
const { press, shows, see, logInWith } = driver(page)

/** Creates a sandbox whose settings deny two lookups, clicks Allow beside one, and calls `check` with the sandbox's API path. */
async function allowDeniedHost(settings, check) {
  const { id } = await api('POST', '/sandbox', settings)
  try {
    await exec(id, '! getent ahostsv4 wanted.test. && ! getent ahostsv4 unwanted.test.')
    await page.goto(`${base}/dashboard/sandboxes/${id}`, PATIENCE)
    await see('Egress')
    await shows('unwanted.test')
    // The policy loads separately and moves the log down.
    await shows('Edit policy')
    await press('Allow wanted.test')
    await shows('Rule added')
    await check(`/sandbox/${id}`)
    await page.goto('about:blank')
  } finally {
    await api('DELETE', `/sandbox/${id}`)
  }
}

await play(async () => {
  await logInWith(key)

  // The new rule must precede the rule that denied the host.
  const egressPolicy = { rules: ['deny wanted.test'], default: 'deny', log: true }
  await allowDeniedHost({ egressPolicy }, async (path) => {
    await shows('allow wanted.test')
    assert.deepEqual(await api('GET', `${path}/egress-policy`), { ...egressPolicy, rules: ['allow wanted.test', 'deny wanted.test'] })
  })

  // A rule cannot override an allow list, so the button extends the list instead.
  await allowDeniedHost({ domainAllowList: 'listed.test', egressPolicy: { log: true } }, async (path) => {
    assert.equal((await api('GET', path)).domainAllowList, 'listed.test,wanted.test')
    assert.deepEqual((await api('GET', `${path}/egress-policy`)).rules, [])
  })
})
