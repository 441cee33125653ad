// A sandbox's egress policy and egress log.

import { Badge, Button, Checkbox, Code, Group, Stack, Text, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Globe } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type EgressEvent, type EgressPolicy, type EgressPolicyUpdate, type Sandbox, api, unwrap } from '../../../api/client'
import { ruleSetsQuery } from '../../../api/queries'
import { Dialog, type FormValues } from '../../../components/Dialog'
import { ErrorAlert, useAction, useSubmit } from '../../../components/feedback'
import { Panel } from '../../../components/layout'
import { type Column, Listing } from '../../../components/Listing'
import { RelativeTime } from '../../../components/values'
import { type EventGroup, formatDestination, getAllowTarget, groupEvents } from './events'
import { AddRule, RuleList, type UpdateRules } from './RuleList'
import { getIncludedName, parseRules } from './rules'

const POLL_INTERVAL_MS = 2000

const pathOf = (sandbox: Sandbox): { params: { path: { sandboxIdOrName: string } } } => ({ params: { path: { sandboxIdOrName: sandbox.id } } })
const fetchPolicy = (sandbox: Sandbox): Promise<EgressPolicy> => unwrap(api.GET('/sandbox/{sandboxIdOrName}/egress-policy', pathOf(sandbox)))

const updatePolicy = (sandbox: Sandbox, body: EgressPolicyUpdate): Promise<unknown> => api.PATCH('/sandbox/{sandboxIdOrName}/egress-policy', { ...pathOf(sandbox), body })

async function addToAllowList(sandbox: Sandbox, target: string): Promise<unknown> {
  const { networkBlockAll, networkAllowList, domainAllowList } = await unwrap(api.GET('/sandbox/{sandboxIdOrName}', pathOf(sandbox)))
  // The lists have been removed since the event. A new list would block everything else.
  if (!networkBlockAll && !networkAllowList && !domainAllowList) return
  // `networkBlockAll` overrides the lists, and lifting it must not restore their entries.
  const extend = (list: string | null | undefined, isTargetList: boolean): string => [!networkBlockAll && list, isTargetList && target].filter(Boolean).join(',')
  const isNetwork = target.includes('/')
  const body = { networkAllowList: extend(networkAllowList, isNetwork), domainAllowList: extend(domainAllowList, !isNetwork) }
  return api.POST('/sandbox/{sandboxIdOrName}/network-settings', { ...pathOf(sandbox), body })
}

export function Egress({ sandbox }: { sandbox: Sandbox }): ReactNode {
  return (
    <Stack>
      <Policy sandbox={sandbox} />
      <Log sandbox={sandbox} />
    </Stack>
  )
}

function Policy({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data: policy, error } = useQuery({ queryKey: ['egress', 'policy', sandbox.id], queryFn: () => fetchPolicy(sandbox) })
  const { data: ruleSets } = useQuery(ruleSetsQuery)
  // Only edited fields are sent, so that a form that was left open does not reset the others.
  const save = useSubmit(({ initial = '{}', rules = '', deny, log }: FormValues) => {
    const before = JSON.parse(initial) as Record<string, unknown>
    const after: EgressPolicyUpdate = { rules: parseRules(rules), default: deny ? 'deny' : 'allow', log: Boolean(log) }
    return updatePolicy(sandbox, Object.fromEntries(Object.entries(after).filter(([name, value]) => JSON.stringify(value) !== JSON.stringify(before[name]))))
  }, 'egress')
  if (!policy) return <ErrorAlert error={error} />
  const update: UpdateRules = (body) => updatePolicy(sandbox, body)
  const renderNote = (rule: string): ReactNode => {
    const name = getIncludedName(rule)
    if (!name || !ruleSets) return null
    const ruleSet = ruleSets.find((candidate) => candidate.name === name)
    return ruleSet ? <Text c="dimmed" lineClamp={1}>{ruleSet.rules.join(', ')}</Text> : <Text c="red">This rule set does not exist, so all traffic is denied.</Text>
  }
  return (
    <Panel
      title="Egress policy"
      description="The first matching rule decides. The organization’s policy and the sandbox’s allow lists also apply."
      actions={
        <Group gap="xs">
          <AddRule update={update} description="Write “include NAME” to use a rule set." />
          <Dialog label="Edit policy" submitLabel="Save" variant="default" size="compact-sm" onSubmit={save}>
            <PolicyFields policy={policy} />
          </Dialog>
        </Group>
      }
    >
      <Stack gap={6} align="start">
        <RuleList rules={policy.rules ?? []} update={update} renderNote={renderNote} />
        <Code>default {policy.default ?? 'allow'}</Code>
      </Stack>
    </Panel>
  )
}

/** The fields keep the policy as of when the form was opened. */
function PolicyFields({ policy }: { policy: EgressPolicy }): ReactNode {
  const [initial] = useState(policy)
  return (
    <>
      <input type="hidden" name="initial" value={JSON.stringify(initial)} />
      <Textarea name="rules" label="Rules" description="One rule per line." placeholder="allow GET example.org/docs/**" rows={8} defaultValue={initial.rules?.join('\n')} data-autofocus />
      <Checkbox name="deny" label="Deny traffic that matches no rule" defaultChecked={initial.default === 'deny'} />
      <Checkbox name="log" label="Keep an egress log" defaultChecked={initial.log} />
    </>
  )
}

function Log({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [isDeniedOnly, setDeniedOnly] = useState(false)
  const { data: log, error } = useQuery({
    queryKey: ['egress', 'log', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/egress-log', pathOf(sandbox))),
    refetchInterval: POLL_INTERVAL_MS,
  })
  const enable = useAction(() => updatePolicy(sandbox, { log: true }), 'egress')
  const columns: Column<EventGroup>[] = [
    { name: 'Result', render: (row) => <Badge variant="light" miw="max-content" color={row.action === 'deny' ? 'red' : 'green'}>{row.action === 'deny' ? 'Denied' : 'Allowed'}</Badge> },
    { name: 'Protocol', render: (row) => row.protocol.toUpperCase() },
    { name: 'Destination', render: (row) => <Text style={{ overflowWrap: 'anywhere' }}>{formatDestination(row)}</Text> },
    { name: 'Rule', render: (row) => <Text style={{ overflowWrap: 'anywhere' }}>{row.source}: {row.rule}</Text> },
    { name: 'Count', align: 'right', render: (row) => row.count },
    { name: 'Last seen', render: (row) => <RelativeTime timestamp={new Date(row.timeUs / 1000).toISOString()} /> },
    { name: '', render: (row) => <AllowButton sandbox={sandbox} event={row} /> },
  ]
  return (
    <Listing
      title="Egress log"
      order={3}
      description={log?.truncated ? 'Older events have been overwritten.' : undefined}
      emptyMessage={log?.enabled ? 'No matching traffic yet.' : 'The egress log is off. Turn it on to see DNS lookups and outbound connections.'}
      EmptyIcon={Globe}
      rows={log && groupEvents(log.events.filter((event) => !isDeniedOnly || event.action === 'deny'))}
      error={error}
      columns={columns}
      getRowKey={(row) => row.key}
      actions={
        log?.enabled === false ? (
          <Button size="compact-sm" loading={enable.isPending} onClick={() => enable.mutate()}>
            Turn on
          </Button>
        ) : (
          <Checkbox label="Denied only" checked={isDeniedOnly} onChange={(event) => setDeniedOnly(event.currentTarget.checked)} />
        )
      }
    />
  )
}

function AllowButton({ sandbox, event }: { sandbox: Sandbox; event: EgressEvent }): ReactNode {
  const allow = useAction(
    (target: string) =>
      event.source === 'allowlist' ? addToAllowList(sandbox, target) : updatePolicy(sandbox, { add: [`allow ${target}`] }),
    'egress',
    'sandboxes',
  )
  const target = getAllowTarget(event)
  if (!target) return null
  if (allow.isSuccess) return <Text c="dimmed">Rule added</Text>
  return (
    <Button size="compact-sm" variant="default" aria-label={`Allow ${target}`} loading={allow.isPending} onClick={() => allow.mutate(target)}>
      Allow
    </Button>
  )
}
