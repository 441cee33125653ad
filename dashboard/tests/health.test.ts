import assert from 'node:assert/strict'
import { test } from 'node:test'

import type { Cluster } from '../src/api/client'
import { getWarnings } from '../src/pages/cluster/health'

/** A cluster with one region, in which the first three nodes are voters. */
function cluster(...health: string[]): Cluster {
  const rest = { region: 'eu', zone: null, http: '', https: '', ssh: '', mesh: '', sandboxes: 0, self: false, version: 1 }
  const nodes = health.map((health, index) => ({ id: `n${index}`, name: `n${index}`, health, ...rest }))
  const ids = nodes.map(({ id }) => id)
  const group = { name: 'region/eu', leader: 'n0', term: 1, voters: ids.slice(0, 3), learners: ids.slice(3), lastApplied: 1 }
  return { clusterId: '', nodes, groups: [group], held: false, version: 1 }
}

const titles = (...input: Parameters<typeof getWarnings>): string[] => getWarnings(...input).map(({ title }) => title)
const FRAGILE = 'Region eu cannot survive a node failure'

test('a region needs a spare voter and a spare ready node', () => {
  assert.deepEqual(titles(cluster('ready', 'ready', 'cordoned')), [])
  assert.deepEqual(titles(cluster('ready')), [FRAGILE])
  assert.deepEqual(titles(cluster('ready', 'ready')), [FRAGILE])
  assert.deepEqual(titles(cluster('ready', 'cordoned', 'cordoned')), [FRAGILE])
  assert.deepEqual(titles(cluster('ready', 'ready', 'down', 'ready')), ['Node n2 is down', FRAGILE])
  assert.deepEqual(titles(cluster('ready', 'ready', 'ready', 'down')), ['Node n3 is down'])
})

test('lost quorum and unreachable regions are reported', () => {
  assert.equal(titles(cluster('ready', 'down', 'down'))[0], 'Region eu has no quorum')
  assert.deepEqual(titles({ ...cluster('unknown'), groups: [] }), ['Region eu is unreachable'])
})

test('unavailable objects are not counted twice', () => {
  const replication = { underReplicated: 3, unavailable: 1, objects: [], unreachableRegions: [] }
  assert.deepEqual(titles(cluster('ready', 'ready', 'ready'), replication), ['1 object has no reachable replica', '2 objects are under-replicated'])
})
