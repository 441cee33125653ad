import assert from 'node:assert/strict'
import { test } from 'node:test'

import { escapeHidden, splitPatch } from '../src/pages/sandbox/checkpoints/patch'

test('invisible characters in a name are shown', () => {
  assert.equal(escapeHidden('/é\n\u202Etxt.sh'), '/é\\u{a}\\u{202e}txt.sh')
})

test('only line feeds split a patch, and long patches are cut', () => {
  assert.deepEqual(splitPatch('+a\r-b\n+\tc\n+d\n', 2), { lines: ['+a\\r-b', '+\tc'], omitted: 1 })
})
