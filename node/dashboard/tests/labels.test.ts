import assert from 'node:assert/strict'
import { test } from 'node:test'

import { mergeLabels } from '../src/pages/sandbox/labels'

test('editing labels keeps concurrent changes and untouched values', () => {
  const original = { removed: '1', edited: '1', theirs: '1', lines: 'a\nb' }
  const edited = { edited: '2', theirs: '1', lines: 'ab', added: '' }
  const current = { ...original, theirs: '3', new: '1' }
  assert.deepEqual(mergeLabels(original, edited, current), { edited: '2', theirs: '3', lines: 'a\nb', new: '1', added: '' })
})
