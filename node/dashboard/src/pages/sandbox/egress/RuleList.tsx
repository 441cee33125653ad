// A list of egress rules, with controls that add or remove one rule.

import { Checkbox, Code, Group, Stack, TextInput } from '@mantine/core'
import { X } from 'lucide-react'
import type { ReactNode } from 'react'

import { Dialog } from '../../../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../../../components/feedback'

/** Sends a change to the rules. The server applies it atomically, so it cannot undo a concurrent change. */
export type UpdateRules = (update: { add?: string[]; append?: string[]; remove?: string[] }) => Promise<unknown>

interface RuleListProps {
  rules: string[]
  update: UpdateRules
  /** Returns content to show after a rule. */
  renderNote?: (rule: string) => ReactNode
}

export function RuleList({ rules, update, renderNote }: RuleListProps): ReactNode {
  const remove = useAction((rule: string) => update({ remove: [rule] }), 'egress')
  return (
    <Stack gap={2}>
      {[...new Set(rules)].map((rule) => (
        <Group key={rule} gap="xs" wrap="nowrap">
          <Code style={{ overflowWrap: 'anywhere' }}>{rule}</Code>
          <ConfirmButton label={`Remove ${rule}`} Icon={X} message="The change applies to running sandboxes." onConfirm={() => remove.mutate(rule)} />
          {renderNote?.(rule)}
        </Group>
      ))}
    </Stack>
  )
}

export function AddRule({ update, description }: { update: UpdateRules; description?: string }): ReactNode {
  const add = useSubmit(({ rule = '', last }: Record<string, string>) => update(last ? { append: [rule] } : { add: [rule] }), 'egress')
  return (
    <Dialog label="Add rule" submitLabel="Add" variant="default" size="compact-sm" onSubmit={add}>
      <TextInput name="rule" label="Rule" description={description} placeholder="allow example.org" required data-autofocus />
      <Checkbox name="last" label="Insert it after the other rules instead of before them" />
    </Dialog>
  )
}
