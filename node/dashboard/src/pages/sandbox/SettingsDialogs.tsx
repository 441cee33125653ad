// The dialogs that change a sandbox's size and labels.

import { NumberInput, SimpleGrid, Text } from '@mantine/core'
import { type ReactNode, useState } from 'react'

import { type Sandbox, api } from '../../api/client'
import { Dialog, type FormValues } from '../../components/Dialog'
import { useSubmit } from '../../components/feedback'
import { PairFields, parsePairs } from '../../components/PairFields'
import { diffLabels } from './labels'

export function ResizeDialog({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const resize = useSubmit(({ cpu, memory, disk }: FormValues) => {
    const body = { cpu: Number(cpu), memory: Number(memory), disk: Number(disk) }
    return api.POST('/sandbox/{sandboxIdOrName}/resize', { params: { path: { sandboxIdOrName: sandbox.id } }, body })
  }, 'sandboxes')
  const shared = { required: true, min: 1, allowDecimal: false }
  return (
    <Dialog label="Resize" submitLabel="Resize" variant="default" size="compact-sm" onSubmit={resize}>
      <SimpleGrid cols={{ base: 1, sm: 3 }}>
        <NumberInput name="cpu" label="CPUs" defaultValue={sandbox.cpu} data-autofocus {...shared} />
        <NumberInput name="memory" label="Memory (GiB)" defaultValue={sandbox.memory} {...shared} />
        <NumberInput name="disk" label="Disk (GiB)" defaultValue={sandbox.disk} {...shared} />
      </SimpleGrid>
      <Text c="dimmed">A running sandbox can gain CPUs and memory. Stop it to lower them or to grow its disk. A disk cannot shrink.</Text>
    </Dialog>
  )
}

export function LabelsDialog({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const params = { path: { sandboxIdOrName: sandbox.id } }
  const save = useSubmit(async (fields: FormValues) => {
    const original = JSON.parse(fields.original ?? '{}') as Record<string, string>
    const body = diffLabels(original, Object.fromEntries(parsePairs(fields, 'label')))
    await api.PATCH('/sandbox/{sandboxIdOrName}/labels', { params, body })
  }, 'sandboxes')
  return (
    <Dialog label="Edit labels" submitLabel="Save" variant="default" size="compact-sm" onSubmit={save}>
      <LabelFields labels={sandbox.labels} />
    </Dialog>
  )
}

/** Also submits the labels as they were when the dialog opened. */
function LabelFields({ labels }: { labels: Record<string, string> }): ReactNode {
  const [original] = useState(labels)
  return (
    <>
      <input type="hidden" name="original" value={JSON.stringify(original)} />
      <PairFields title="Labels" itemName="label" keyField={{ label: 'Label name' }} valueField={{ label: 'Label value' }} defaultPairs={Object.entries(original)} />
    </>
  )
}
