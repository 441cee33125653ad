import assert from 'node:assert/strict'
import { test } from 'node:test'

import { diffLabels } from '../src/pages/sandbox/labels'

test('editing labels sends only the changes', () => {
  const original = { removed: '1', edited: '1', theirs: '1', lines: 'a\nb' }
  const edited = { edited: '2', theirs: '1', lines: 'ab', added: '' }
  assert.deepEqual(diffLabels(original, edited), { set: { edited: '2', added: '' }, remove: ['removed'] })
})
