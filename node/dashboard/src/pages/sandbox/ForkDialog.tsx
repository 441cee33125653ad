import { NumberInput, TextInput } from '@mantine/core'
import { notifications } from '@mantine/notifications'
import type { ReactNode } from 'react'

import { type Sandbox, api, unwrap } from '../../api/client'
import { Dialog, type FormValues } from '../../components/Dialog'
import { useNavigateIfMounted } from '../../components/hooks'
import { PairFields, parsePairs } from '../../components/PairFields'

const FORKS_MAX = 100

export function ForkDialog({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const navigateIfMounted = useNavigateIfMounted()
  const params = { path: { sandboxIdOrName: sandbox.id } }
  const fork = async (fields: FormValues): Promise<void> => {
    const { name } = fields
    const [count, labels] = [Number(fields.count ?? 1), parsePairs(fields, 'label')]
    if (count === 1 && !labels.length) {
      const { id } = await unwrap(api.POST('/sandbox/{sandboxIdOrName}/fork', { params, body: { name } }))
      return navigateIfMounted(`/sandboxes/${id}`)
    }
    if (count > FORKS_MAX) throw new Error(`At most ${FORKS_MAX} forks can be created at once.`)
    const names = name ? Array.from({ length: count }, (_, index) => (count === 1 ? name : `${name}-${index + 1}`)) : undefined
    const body = { count, names, labels: Object.fromEntries(labels), memory: false }
    const { results } = await unwrap(api.POST('/sandbox/{sandboxIdOrName}/forks', { params, body }))
    const errors = results.flatMap(({ error }) => (error ? [error.message] : []))
    if (errors.length) {
      notifications.show({ color: 'red', title: `${errors.length} of ${count} forks failed`, message: errors[0], autoClose: false, closeButtonProps: { 'aria-label': 'Dismiss' } })
    }
    navigateIfMounted('/sandboxes')
  }
  return (
    <Dialog label="Fork" submitLabel="Fork" variant="default" size="compact-sm" onSubmit={fork}>
      <TextInput name="name" label="Fork name" description="Several forks are numbered: NAME-1, NAME-2 and so on." placeholder="Defaults to the ID" data-autofocus />
      <NumberInput name="count" label="Number of forks" defaultValue={1} min={1} max={FORKS_MAX} allowDecimal={false} />
      <PairFields title="Additional labels" itemName="label" keyField={{ label: 'Label name' }} valueField={{ label: 'Label value' }} />
    </Dialog>
  )
}
