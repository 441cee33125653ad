import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { useCallback } from 'react'

import { type Cluster, api, bodyOf } from '../api/client'

const CLUSTER = { queryKey: ['cluster'], queryFn: () => bodyOf(api.GET('/cluster')) }

export function useCluster(): UseQueryResult<Cluster> {
  return useQuery({ ...CLUSTER, refetchInterval: 2_000 })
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
