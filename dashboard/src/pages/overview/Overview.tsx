import { Anchor, Card, Group, SimpleGrid, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Box, Cpu, type LucideIcon, MemoryStick, Server } from 'lucide-react'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { type Sandbox, type SandboxState, api, bodyOf, isForbidden } from '../../api/client'
import { useCluster, useNodeNames } from '../../api/cluster'
import { usePermissions } from '../../api/identity'
import { organizationId } from '../../api/organization'
import { QUOTAS } from '../../api/queries'
import { Failed } from '../../components/feedback'
import { EmptyState, Heading, Loading, Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'
import { counted, decimal, shortName } from '../../format'
import { Activity } from '../audit/columns'
import { isUp, regionsOf } from '../cluster/health'
import { Warnings } from '../cluster/Warnings'
import { CreateSandbox } from '../sandboxes/CreateSandbox'
import { UsageCharts } from './UsageCharts'

const ROWS = 6

/** Only the numbered listing reports a total. It sorts all matches, so it is polled rather than refetched on each event. */
function useSandboxes(states?: SandboxState[]) {
  const query = { states, limit: ROWS, sort: 'lastActivityAt' }
  return useQuery({ queryKey: ['sandbox-summary', states], queryFn: () => bodyOf(api.GET('/sandbox/paginated', { params: { query } })) })
}

export function Overview(): ReactNode {
  const can = usePermissions()
  const { data: cluster, error } = useCluster()
  const running = useSandboxes(['started'])
  return (
    <Stack>
      <Heading title="Overview" actions={<CreateSandbox />} />
      <Failed error={running.error ?? error} />
      {cluster ? <Warnings cluster={cluster} /> : null}
      <Statistics running={running.data?.total} />
      <UsageCharts />
      <SimpleGrid cols={{ base: 1, md: can('read:audit_logs') ? 2 : 1 }}>
        <Panel title="Running sandboxes" actions={<Anchor component={Link} to="/sandboxes">All sandboxes</Anchor>}>
          {running.data ? <Running sandboxes={running.data.items} /> : running.isPending && <Loading />}
        </Panel>
        {can('read:audit_logs') ? <RecentActivity /> : null}
      </SimpleGrid>
    </Stack>
  )
}

function Statistics({ running }: { running?: number }): ReactNode {
  const cluster = useCluster().data
  const all = useSandboxes().data
  const regions = useQuery(QUOTAS).data?.regionUsage
  const sum = (field: `current${'Cpu' | 'Memory'}Usage`): number | undefined => regions?.reduce((sum, region) => sum + region[field], 0)
  return (
    <SimpleGrid cols={{ base: 2, md: 4 }}>
      <Statistic name="Running" Icon={Box} value={running} detail={all && `of ${counted(all.total, 'sandbox', 'sandboxes')}`} />
      <Statistic name="CPU" Icon={Cpu} value={sum('currentCpuUsage')} detail="vCPUs allocated" />
      <Statistic name="Memory" Icon={MemoryStick} value={sum('currentMemoryUsage')} detail="GiB allocated" />
      <Statistic
        name="Nodes up"
        Icon={Server}
        value={cluster?.nodes.filter(isUp).length}
        detail={cluster && `of ${cluster.nodes.length} in ${counted(regionsOf(cluster).length, 'region')}`}
      />
    </SimpleGrid>
  )
}

function Statistic({ name, Icon, value, detail }: { name: string; Icon: LucideIcon; value?: number; detail?: string }): ReactNode {
  return (
    <Card component="section" aria-label={name}>
      <Group justify="space-between" c="dimmed">
        <Text>{name}</Text>
        <Icon size={16} />
      </Group>
      <Group gap="0 8px" align="baseline">
        <Text fz={28} fw={600}>
          {value === undefined ? '–' : decimal(value)}
        </Text>
        <Text size="xs" c="dimmed">
          {detail}
        </Text>
      </Group>
    </Card>
  )
}

function Running({ sandboxes }: { sandboxes: Sandbox[] }): ReactNode {
  const nodeName = useNodeNames()
  if (!sandboxes.length) {
    return (
      <EmptyState Icon={Box}>
        No sandboxes are running. Create one, or <Anchor component={Link} to="/start">run the first example</Anchor>.
      </EmptyState>
    )
  }
  return sandboxes.map(({ id, name, target, runnerId, lastActivityAt }) => (
    <Group key={id} wrap="nowrap" gap="xs" c="dimmed">
      <Anchor component={Link} to={`/sandboxes/${id}`} truncate>
        {shortName(name)}
      </Anchor>
      <Text size="xs" flex="1 0 auto">{`${target} / ${nodeName(runnerId ?? '')}`}</Text>
      <RelativeTime at={lastActivityAt} />
    </Group>
  ))
}

function RecentActivity(): ReactNode {
  const { data, error } = useQuery({
    queryKey: ['audit', 'recent'],
    queryFn: async () => {
      const params = { path: { organizationId: await organizationId() }, query: { limit: ROWS } }
      return bodyOf(api.GET('/audit/organizations/{organizationId}', { params }))
    },
  })
  if (isForbidden(error)) return null
  return (
    <Panel title="Recent activity" actions={<Anchor component={Link} to="/audit">All activity</Anchor>}>
      <Failed error={error} />
      {data?.items.length === 0 ? <EmptyState>Changes made through the API appear here.</EmptyState> : null}
      {data?.items.map((entry) => (
        <Group key={entry.id} wrap="nowrap" gap="xs" title={entry.actorEmail}>
          <Activity entry={entry} />
          {(entry.statusCode ?? 0) >= 400 ? <Text c="red">failed</Text> : null}
          <Text c="dimmed" ml="auto">
            <RelativeTime at={entry.createdAt} />
          </Text>
        </Group>
      ))}
    </Panel>
  )
}
