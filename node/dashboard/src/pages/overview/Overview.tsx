import { Anchor, Card, Group, SimpleGrid, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Box, Cpu, type LucideIcon, MemoryStick, Server } from 'lucide-react'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { type Sandbox, type SandboxState, api, isForbidden, unwrap } from '../../api/client'
import { useCluster, useNodeNames } from '../../api/cluster'
import { usePermissions } from '../../api/identity'
import { getOrganizationId } from '../../api/organization'
import { quotasQuery } from '../../api/queries'
import { ErrorAlert } from '../../components/feedback'
import { EmptyState, Heading, Loading, Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'
import { formatNumber, pluralize, shortName } from '../../format'
import { Activity } from '../audit/columns'
import { getRegions, isUnknown, isUp } from '../cluster/health'
import { Warnings } from '../cluster/Warnings'
import { CreateSandbox } from '../sandboxes/CreateSandbox'
import { UsageCharts } from './UsageCharts'

const PANEL_ROW_LIMIT = 6

/** Only `/sandbox/paginated` reports a total. It sorts all matches, so it is polled rather than refetched on each event. */
function useSandboxes(states?: SandboxState[]) {
  const query = { states, limit: PANEL_ROW_LIMIT, sort: 'lastActivityAt' }
  return useQuery({ queryKey: ['sandbox-summary', states], queryFn: () => unwrap(api.GET('/sandbox/paginated', { params: { query } })) })
}

export function Overview(): ReactNode {
  const hasPermission = usePermissions()
  const { data: cluster, error } = useCluster()
  const running = useSandboxes(['started'])
  return (
    <Stack>
      <Heading title="Overview" actions={<CreateSandbox />} />
      <ErrorAlert error={running.error ?? error} />
      {cluster ? <Warnings cluster={cluster} /> : null}
      <Statistics runningCount={running.data?.total} />
      <UsageCharts />
      <SimpleGrid cols={{ base: 1, md: hasPermission('read:audit_logs') ? 2 : 1 }}>
        <Panel title="Running sandboxes" actions={<Anchor component={Link} to="/sandboxes">All sandboxes</Anchor>}>
          {running.data ? <RunningSandboxes sandboxes={running.data.items} /> : running.isPending && <Loading />}
        </Panel>
        {hasPermission('read:audit_logs') ? <RecentActivity /> : null}
      </SimpleGrid>
    </Stack>
  )
}

function Statistics({ runningCount }: { runningCount?: number }): ReactNode {
  const cluster = useCluster().data
  const unknown = cluster?.nodes.filter(isUnknown).length
  const allSandboxes = useSandboxes().data
  const regions = useQuery(quotasQuery).data?.regionUsage
  const sumOverRegions = (field: `current${'Cpu' | 'Memory'}Usage`): number | undefined => regions?.reduce((sum, region) => sum + region[field], 0)
  return (
    <SimpleGrid cols={{ base: 2, md: 4 }}>
      <Statistic name="Running" Icon={Box} value={runningCount} detail={allSandboxes && `of ${pluralize(allSandboxes.total, 'sandbox', 'sandboxes')}`} />
      <Statistic name="CPU" Icon={Cpu} value={sumOverRegions('currentCpuUsage')} detail="vCPUs allocated" />
      <Statistic name="Memory" Icon={MemoryStick} value={sumOverRegions('currentMemoryUsage')} detail="GiB allocated" />
      <Statistic
        name="Nodes up"
        Icon={Server}
        value={cluster?.nodes.filter(isUp).length}
        detail={cluster && `of ${cluster.nodes.length} in ${pluralize(getRegions(cluster).length, 'region')}${unknown ? `, ${unknown} unknown` : ''}`}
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
          {value === undefined ? '–' : formatNumber(value)}
        </Text>
        <Text size="xs" c="dimmed">
          {detail}
        </Text>
      </Group>
    </Card>
  )
}

function RunningSandboxes({ sandboxes }: { sandboxes: Sandbox[] }): ReactNode {
  const getNodeName = useNodeNames()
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
      <Text size="xs" flex="1 0 auto">{`${target} / ${getNodeName(runnerId ?? '')}`}</Text>
      <RelativeTime timestamp={lastActivityAt} />
    </Group>
  ))
}

function RecentActivity(): ReactNode {
  const { data, error } = useQuery({
    queryKey: ['audit', 'recent'],
    queryFn: async () => {
      const params = { path: { organizationId: await getOrganizationId() }, query: { limit: PANEL_ROW_LIMIT } }
      return unwrap(api.GET('/audit/organizations/{organizationId}', { params }))
    },
  })
  if (isForbidden(error)) return null
  return (
    <Panel title="Recent activity" actions={<Anchor component={Link} to="/audit">All activity</Anchor>}>
      <ErrorAlert error={error} />
      {data?.items.length === 0 ? <EmptyState>Changes made through the API appear here.</EmptyState> : null}
      {data?.items.map((entry) => (
        <Group key={entry.id} wrap="nowrap" gap="xs" title={entry.actorEmail}>
          <Activity entry={entry} />
          {(entry.statusCode ?? 0) >= 400 ? <Text c="red">failed</Text> : null}
          <Text c="dimmed" ml="auto">
            <RelativeTime timestamp={entry.createdAt} />
          </Text>
        </Group>
      ))}
    </Panel>
  )
}
