import assert from 'node:assert/strict'
import { test } from 'node:test'

import type { EgressEvent } from '../src/api/client'
import { getAllowTarget, groupEvents } from '../src/pages/sandbox/egress/events'
import { parseRules } from '../src/pages/sandbox/egress/rules'

const denied: EgressEvent = { timeUs: 1, action: 'deny', protocol: 'dns', source: 'sandbox', rule: 'default deny', host: 'a.org' }

void test('allowing an event adds the narrowest rule', () => {
  assert.equal(getAllowTarget(denied), 'a.org')
  assert.equal(getAllowTarget({ ...denied, host: null, address: '192.0.2.1' }), '192.0.2.1/32')
  assert.equal(getAllowTarget({ ...denied, method: 'PUT', path: '/x/' }), 'PUT a.org/x')
})

void test('patterns and other policies cannot be allowed', () => {
  const changes: Partial<EgressEvent>[] = [{ host: '*.org' }, { host: 'a.org,b.org' }, { method: 'GET', path: '/**' }, { method: 'GET|PUT', path: '/' }, { source: 'organization' }]
  for (const change of changes) assert.equal(getAllowTarget({ ...denied, ...change }), undefined)
})

void test('repeated events are counted in place', () => {
  const groups = groupEvents([denied, { ...denied, host: 'b.org' }, denied])
  assert.deepEqual(groups.map(({ host, count }) => [host, count]), [['b.org', 1], ['a.org', 2]])
})

void test('pasted rules lose comments, blank lines and a byte order mark', () => {
  assert.deepEqual(parseRules('\ufeff# Packages\r\n\r\nallow\tGET  a.org # why\rinclude pypi\n'), ['allow GET a.org', 'include pypi'])
})
