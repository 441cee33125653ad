// Derives cluster events by comparing consecutive responses.

import { useState } from 'react'

import type { Cluster, SandboxListItem } from '../../api/client'

export interface Change {
  number: number
  at: string
  text: string
}

const KEPT = 30

interface Seen {
  cluster?: Cluster
  sandboxes?: SandboxListItem[]
  changes: Change[]
}

/** The events, newest first. */
export function useChanges(cluster?: Cluster, sandboxes?: SandboxListItem[]): Change[] {
  const [seen, see] = useState<Seen>({ changes: [] })
  if (seen.cluster !== cluster || seen.sandboxes !== sandboxes) see((seen) => next(seen, cluster, sandboxes))
  return seen.changes
}

function next(seen: Seen, cluster?: Cluster, sandboxes?: SandboxListItem[]): Seen {
  const texts = cluster && seen.cluster ? [...ofNodes(seen.cluster, cluster), ...moves(seen.sandboxes ?? [], sandboxes ?? [], cluster)] : []
  const [last, at] = [seen.changes[0]?.number ?? 0, new Date().toISOString()]
  const added = texts.map((text, index) => ({ number: last + index + 1, at, text })).reverse()
  return { cluster, sandboxes, changes: [...added, ...seen.changes].slice(0, KEPT) }
}

const nameOf = (id: string, cluster: Cluster): string => cluster.nodes.find((node) => node.id === id)?.name ?? 'a removed node'

function* ofNodes(before: Cluster, now: Cluster): Generator<string> {
  for (const node of now.nodes) {
    const was = before.nodes.find(({ id }) => id === node.id)
    if (!was) yield `${node.name} has joined ${node.region}`
    else if (was.health !== node.health) yield node.health === 'unknown' ? `The region of ${node.name} is unreachable` : `${node.name} is ${node.health}`
    else if (node.load?.fault && !was.load?.fault) yield `${node.name}: ${node.load.fault}`
  }
  for (const node of before.nodes) if (!now.nodes.some(({ id }) => id === node.id)) yield `${node.name} has left`
  for (const { name, leader } of now.groups) {
    const was = before.groups.find((group) => group.name === name)
    if (leader && was && was.leader !== leader) yield `${nameOf(leader, now)} leads ${name}`
  }
}

function* moves(before: SandboxListItem[], now: SandboxListItem[], cluster: Cluster): Generator<string> {
  const owners = new Map(before.map(({ id, runnerId }) => [id, runnerId]))
  for (const { id, name, runnerId: to } of now) {
    const from = owners.get(id)
    if (from && to && from !== to) yield `${name} has moved from ${nameOf(from, cluster)} to ${nameOf(to, cluster)}`
  }
}
