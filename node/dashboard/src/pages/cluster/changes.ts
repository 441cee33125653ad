// Derives cluster events by comparing consecutive responses.

import { useState } from 'react'

import type { Cluster, SandboxListItem } from '../../api/client'

export interface ClusterChange {
  sequence: number
  timestamp: string
  text: string
}

const MAX_CHANGES = 30

interface ChangeLog {
  cluster?: Cluster
  sandboxes?: SandboxListItem[]
  changes: ClusterChange[]
}

/** Returns the cluster changes observed since the component mounted, newest first. */
export function useClusterChanges(cluster?: Cluster, sandboxes?: SandboxListItem[]): ClusterChange[] {
  const [log, setLog] = useState<ChangeLog>({ changes: [] })
  if (log.cluster !== cluster || log.sandboxes !== sandboxes) setLog((log) => appendChanges(log, cluster, sandboxes))
  return log.changes
}

function appendChanges(log: ChangeLog, cluster?: Cluster, sandboxes?: SandboxListItem[]): ChangeLog {
  const messages = cluster && log.cluster ? [...diffCluster(log.cluster, cluster), ...diffPlacements(log.sandboxes ?? [], sandboxes ?? [], cluster)] : []
  const [lastSequence, timestamp] = [log.changes[0]?.sequence ?? 0, new Date().toISOString()]
  const added = messages.map((text, index) => ({ sequence: lastSequence + index + 1, timestamp, text })).reverse()
  return { cluster, sandboxes, changes: [...added, ...log.changes].slice(0, MAX_CHANGES) }
}

const getNodeName = (id: string, cluster: Cluster): string => cluster.nodes.find((node) => node.id === id)?.name ?? 'a removed node'

function* diffCluster(previous: Cluster, current: Cluster): Generator<string> {
  for (const node of current.nodes) {
    const previousNode = previous.nodes.find(({ id }) => id === node.id)
    if (!previousNode) yield `${node.name} has joined ${node.region}`
    else if (previousNode.health !== node.health) yield node.health === 'unknown' ? `The health of ${node.name} is unknown` : `${node.name} is ${node.health}`
    else if (node.load?.fault && !previousNode.load?.fault) yield `${node.name}: ${node.load.fault}`
  }
  for (const node of previous.nodes) if (!current.nodes.some(({ id }) => id === node.id)) yield `${node.name} has left`
  for (const { name, leader } of current.groups) {
    const previousGroup = previous.groups.find((group) => group.name === name)
    if (leader && previousGroup && previousGroup.leader !== leader) yield `${getNodeName(leader, current)} leads ${name}`
  }
}

function* diffPlacements(previous: SandboxListItem[], current: SandboxListItem[], cluster: Cluster): Generator<string> {
  const previousNodeIds = new Map(previous.map(({ id, runnerId }) => [id, runnerId]))
  for (const { id, name, runnerId: to } of current) {
    const from = previousNodeIds.get(id)
    if (from && to && from !== to) yield `${name} has moved from ${getNodeName(from, cluster)} to ${getNodeName(to, cluster)}`
  }
}
