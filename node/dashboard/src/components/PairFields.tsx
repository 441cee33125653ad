// A form section with any number of rows, each with a key and a value.

import { Button, Group, NativeSelect, Stack, Text, TextInput } from '@mantine/core'
import { Plus, X } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import type { FormValues } from './Dialog'
import { IconButton } from './IconButton'

interface Field {
  label: string
  required?: boolean
  options?: (string | { value: string; label: string })[]
}

interface Props {
  title: string
  /** The singular noun for a row. It also prefixes the names of the form fields. */
  itemName: string
  keyField: Field
  valueField: Field
  /** The rows to start with. */
  defaultPairs?: [string, string][]
}

export function PairFields({ title, itemName, keyField, valueField, defaultPairs = [] }: Props): ReactNode {
  const [rows, setRows] = useState<{ id: number; pair?: [string, string] }[]>(() => defaultPairs.map((pair, id) => ({ id, pair })))
  const hasNoOptions = [keyField, valueField].some(({ options }) => options?.length === 0)
  return (
    <Stack gap="xs" role="group" aria-label={title}>
      <Group justify="space-between">
        <Text fw={500}>{title}</Text>
        {hasNoOptions ? (
          <Text c="dimmed">None available</Text>
        ) : (
          <Button variant="subtle" size="compact-sm" leftSection={<Plus size={14} />} onClick={() => setRows([...rows, { id: (rows.at(-1)?.id ?? 0) + 1 }])}>
            Add {itemName}
          </Button>
        )}
      </Group>
      {rows.map(({ id: rowId, pair }) => (
        <Group key={rowId} gap="xs" wrap="nowrap">
          <Input name={`${itemName}.key.${rowId}`} required defaultValue={pair?.[0]} {...keyField} />
          <Input name={`${itemName}.value.${rowId}`} defaultValue={pair?.[1]} {...valueField} />
          <IconButton label={`Remove ${itemName}`} Icon={X} onClick={() => setRows(rows.filter(({ id }) => id !== rowId))} />
        </Group>
      ))}
    </Stack>
  )
}

function Input({ label, options, ...props }: Field & { name: string; defaultValue?: string }): ReactNode {
  return options ? <NativeSelect aria-label={label} data={options} flex={1} {...props} /> : <TextInput aria-label={label} placeholder={label} flex={1} {...props} />
}

/** Extracts the submitted rows of a `PairFields`. */
export function parsePairs(fields: FormValues, itemName: string): [string, string][] {
  return Object.entries(fields)
    .filter(([name]) => name.startsWith(`${itemName}.key.`))
    .map(([name, key]) => [key, fields[name.replace('.key.', '.value.')] ?? ''])
}
