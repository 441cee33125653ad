import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { useCallback } from 'react'

import { type Cluster, type Replication, api, bodyOf } from './client'

export const CLUSTER = { queryKey: ['cluster'], queryFn: () => bodyOf(api.GET('/cluster')) }

/** A replication check visits every stored object. */
const REPLICATION_POLL_MS = 60_000

export function useCluster(refetchInterval = 15_000): UseQueryResult<Cluster> {
  return useQuery({ ...CLUSTER, refetchInterval })
}

/** The API reports the load of nodes only to cluster administrators. */
export const isAdministrator = (cluster: Cluster): boolean => cluster.nodes.some(({ load }) => load)

/** Checks the replicas periodically, and whenever the health of a node changes. */
export function useReplication(cluster: Cluster): UseQueryResult<Replication> {
  return useQuery({
    queryKey: ['replication', cluster.nodes.map(({ health }) => health)],
    queryFn: () => bodyOf(api.GET('/cluster/replication')),
    enabled: isAdministrator(cluster),
    refetchInterval: REPLICATION_POLL_MS,
    staleTime: REPLICATION_POLL_MS,
  })
}

const namesOf = (cluster: Cluster): Record<string, string> => Object.fromEntries(cluster.nodes.map((node) => [node.id, node.name]))

/** Returns a function that maps node IDs to names. Its identity changes only when the names do. */
export function useNodeNames(): (id: string) => string {
  const { data: names } = useQuery({ ...CLUSTER, select: namesOf })
  return useCallback((id) => names?.[id] ?? id, [names])
}

export function useRegions(): string[] {
  const { data } = useQuery({ queryKey: ['regions'], queryFn: () => bodyOf(api.GET('/regions')) })
  return data?.map((region) => region.id) ?? []
}
