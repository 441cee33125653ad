import { Text, TextInput, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Globe } from 'lucide-react'
import type { ReactNode } from 'react'

import { type EgressRuleSet, api, unwrap } from '../api/client'
import { ruleSetsQuery } from '../api/queries'
import { Dialog, type FormValues } from '../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { AddRule, RuleList, type UpdateRules } from './sandbox/egress/RuleList'
import { parseRules } from './sandbox/egress/rules'

const pathOf = (name: string): { params: { path: { name: string } } } => ({ params: { path: { name } } })
const updateOf = (name: string): UpdateRules => (body) => api.PATCH('/egress-rule-sets/{name}', { ...pathOf(name), body })
const saveRuleSet = ({ name = '', rules = '' }: FormValues): Promise<unknown> => api.PUT('/egress-rule-sets/{name}', { ...pathOf(name), body: { rules: parseRules(rules) } })

async function createRuleSet(fields: FormValues): Promise<unknown> {
  const existing = await unwrap(api.GET('/egress-rule-sets'))
  if (existing.some(({ name }) => name === fields.name)) throw new Error('A rule set with this name already exists. Edit it, or choose another name.')
  return saveRuleSet(fields)
}

function RulesField({ rules = [] }: { rules?: string[] }): ReactNode {
  return <Textarea name="rules" label="Rules" description="One rule per line. The first matching rule decides." placeholder="allow pypi.org" rows={8} defaultValue={rules.join('\n')} />
}

export function RuleSets(): ReactNode {
  const ruleSets = useQuery(ruleSetsQuery)
  const create = useSubmit(createRuleSet, 'egress')
  const save = useSubmit(saveRuleSet, 'egress')
  const remove = useAction((name: string) => api.DELETE('/egress-rule-sets/{name}', pathOf(name)), 'egress')
  const columns: Column<EgressRuleSet>[] = [
    { name: 'Name', render: ({ name }) => name },
    { name: 'Rules', render: ({ name, rules }) => (rules.length ? <RuleList rules={rules} update={updateOf(name)} /> : <Text c="dimmed">No rules</Text>) },
    {
      name: '',
      render: ({ name, rules }) => (
        <>
          <AddRule update={updateOf(name)} />{' '}
          <Dialog label="Edit" title={`Edit ${name}`} submitLabel="Save" variant="default" size="compact-sm" onSubmit={(fields) => save({ ...fields, name })}>
            <RulesField rules={rules} />
          </Dialog>{' '}
          <ConfirmButton label="Delete" message={`Sandboxes that include ${name} will lose all outbound traffic.`} onConfirm={() => remove.mutate(name)} />
        </>
      ),
    },
  ]
  return (
    <Listing
      title="Rule sets"
      description="A sandbox uses a set of egress rules with the rule “include NAME”. Owners can change a set, which also affects running sandboxes."
      emptyMessage="No rule sets yet. Create one, and include it on a sandbox’s Egress tab."
      EmptyIcon={Globe}
      rows={ruleSets.data}
      error={ruleSets.error}
      columns={columns}
      getRowKey={({ name }) => name}
      actions={
        <Dialog label="New rule set" onSubmit={create}>
          <TextInput name="name" label="Name" description="Lowercase letters, digits, “.”, “_” and “-”." pattern="[a-z0-9][a-z0-9._\-]*" maxLength={63} required data-autofocus />
          <RulesField />
        </Dialog>
      }
    />
  )
}
