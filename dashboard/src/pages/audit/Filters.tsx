import { Group, NativeSelect } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { api, bodyOf } from '../../api/client'
import { actionLabel, kindLabel } from './labels'

/** Empty: all. */
export interface Filter {
  targetType: string
  action: string
}

interface FiltersProps {
  filter: Filter
  onChange: (filter: Filter) => void
}

/** Fetches the available resource types and actions. */
export function Filters({ filter: { targetType, action }, onChange }: FiltersProps): ReactNode {
  const { data: targets = [] } = useQuery({
    queryKey: ['audit-scenarios'],
    queryFn: async () => (await bodyOf(api.GET('/audit/scenarios'))).targets,
    staleTime: Infinity,
    refetchInterval: false,
  })
  const actionsOf = (kind: string): string[] => {
    const fitting = targets.filter((target) => kind === '' || target.targetType === kind)
    return [...new Set(fitting.flatMap(({ actions }) => actions))].sort()
  }
  const chooseKind = (kind: string): void => onChange({ targetType: kind, action: actionsOf(kind).includes(action) ? action : '' })
  return (
    <Group grow maw={480}>
      <NativeSelect
        label="Resource type"
        value={targetType}
        onChange={(event) => chooseKind(event.currentTarget.value)}
        data={[{ value: '', label: 'All' }, ...targets.map((target) => ({ value: target.targetType, label: kindLabel(target.targetType) }))]}
      />
      <NativeSelect
        label="Action"
        value={action}
        onChange={(event) => onChange({ targetType, action: event.currentTarget.value })}
        data={[{ value: '', label: 'All' }, ...actionsOf(targetType).map((one) => ({ value: one, label: actionLabel(one) }))]}
      />
    </Group>
  )
}
