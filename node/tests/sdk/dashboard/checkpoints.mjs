// Creates, restores, compares and deletes checkpoints on a sandbox's timeline, changes its size and labels, and reads its events.
import assert from 'node:assert/strict'

import { PATIENCE, newPage, play } from '../chromium.mjs'
import { api, base, driver, exec, key } from './driver.mjs'

const page = await newPage(() => false)
const { press, confirm, closed, write, shows, lacks, see, logInWith } = driver(page)

async function createCheckpoint(name) {
  await press('New checkpoint')
  await write('Name', name)
  await confirm('Create')
  await closed()
  await shows(name)
}

async function timeline(id) {
  await logInWith(key)
  await page.goto(`${base}/dashboard/sandboxes/${id}`, PATIENCE)
  await see('Checkpoints')
  await shows('No checkpoints yet.')
  await exec(id, 'echo working > /tmp/config')
  await createCheckpoint('before-edit')

  await exec(id, 'echo "<b>broken</b>" > /tmp/config')
  await press('Compare with live disk')
  await shows('-working')
  await shows('+<b>broken</b>')
  await press('Compare with live disk')
  await press('Roll back')
  await confirm('Roll back')
  await closed()
  await shows('Rollback to before-edit')
  await shows('before-rollback-')
  assert.equal(await exec(id, 'cat /tmp/config'), 'working\n')

  await exec(id, 'touch /tmp/added')
  await createCheckpoint('after-edit')
  await press('Changes')
  await shows('/tmp/added')

  // The newest checkpoint is first. The page has another Delete button, for the sandbox.
  await page.locator('.mantine-Timeline-item:first-of-type ::-p-aria([name="Delete"][role="button"])').click()
  await confirm('Delete')
  await closed()
  await lacks('after-edit')
  const remaining = await api('GET', `/sandbox/${id}/checkpoints`)
  assert.deepEqual(remaining.map(({ name }) => name.replace(/-\d.*/, '')), ['before-edit', 'before-rollback'])
}

async function settings() {
  await see('Overview')
  await press('Edit labels')
  await press('Add label')
  await write('Label name', 'team')
  await write('Label value', 'web')
  await confirm('Save')
  await closed()
  await shows('team=web')
  await press('Resize')
  await page.locator('[role="dialog"] input[name="memory"]').fill('2')
  await confirm('Resize')
  await closed()
  await shows('2 GiB memory')
}

async function events(id) {
  await api('PUT', `/sandbox/${id}/services/job`, { command: 'exit 3', restart: 'never' })
  await see('Events')
  await shows('Rolled back to checkpoint before-edit')
  await shows('Service job exited with code 3')
  await api('POST', `/sandbox/${id}/stop`)
  await page.reload(PATIENCE)
  await shows('Stopped: a client stopped it')
  const kinds = await page.$$eval('[data-kind]', (items) => items.map((item) => item.dataset.kind))
  const newestFirst = ['stopped', 'service_failed', 'rolled_back', 'created']
  assert.deepEqual(kinds.filter((kind) => newestFirst.includes(kind)), newestFirst)
}

await play(async () => {
  const { id } = await api('POST', '/sandbox', {})
  try {
    await timeline(id)
    await settings()
    await events(id)
    await page.goto('about:blank')
  } finally {
    await api('DELETE', `/sandbox/${id}`)
  }
})
