// Allows denied hosts from a sandbox's egress log, and edits single rules and rule sets.
import assert from 'node:assert/strict'

import { PATIENCE, newPage, play } from '../chromium.mjs'
import { api, base, driver, exec, key } from './driver.mjs'

const page = await newPage(() => false)
const { press, confirm, closed, write, follow, shows, lacks, see, logInWith } = driver(page)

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

  await page.goto(`${base}/dashboard/`, PATIENCE)
  await follow('Rule sets')
  await press('New rule set')
  await page.locator('[role="dialog"] [name="name"]').fill('browser')
  await write('Rules', '# Comment\nallow a.test\nallow b.test')
  await confirm('Create')
  await closed()
  await press('Remove allow a.test')
  await confirm('Remove allow a.test')
  await lacks('allow a.test')
  assert.deepEqual((await api('GET', '/egress-rule-sets/browser')).rules, ['allow b.test'])

  const { id } = await api('POST', '/sandbox', {})
  const path = `/sandbox/${id}/egress-policy`
  await page.goto(`${base}/dashboard/sandboxes/${id}`, PATIENCE)
  await see('Egress')
  await press('Add rule')
  await page.locator('[role="dialog"] [name="rule"]').fill('include browser')
  await confirm('Add')
  await closed()
  await shows('allow b.test')

  // An open form must not undo a concurrent change to a field that the user has not edited.
  await press('Edit policy')
  await write('Rules', 'include browser\nallow c.test')
  await api('PATCH', path, { default: 'deny' })
  await confirm('Save')
  await closed()
  assert.deepEqual(await api('GET', path), { rules: ['include browser', 'allow c.test'], default: 'deny', log: false })

  await api('DELETE', '/egress-rule-sets/browser')
  await page.reload(PATIENCE)
  await shows('This rule set does not exist')
  await page.goto('about:blank')
  await api('DELETE', `/sandbox/${id}`)
})
