package config

import (
	"fmt"
	"strconv"
	"strings"
)

// ListType is the flag type of a setting with several values. Its flag can be repeated, the file
// can give a YAML list, and all sources accept comma-separated text. Lists are not merged: the
// source with the highest precedence supplies the whole list.
const ListType = "list"

// list implements pflag.Value for a setting of ListType. It stores the parsed items in field.
type list[T any] struct {
	field *[]T
	parse func(string) (T, error)
}

func stringList(field *[]string) list[string] {
	return list[string]{field, func(text string) (string, error) { return text, nil }}
}

func intList(field *[]int) list[int] { return list[int]{field, strconv.Atoi} }

func (list[T]) Type() string { return ListType }

func (l list[T]) String() string {
	items := make([]string, len(*l.field))
	for i, item := range *l.field {
		items[i] = fmt.Sprint(item)
	}
	return strings.Join(items, ",")
}

func (l list[T]) Set(text string) error {
	*l.field = nil
	if text == "" {
		return nil
	}

	for item := range strings.SplitSeq(text, ",") {
		item = strings.TrimSpace(item)
		value, err := l.parse(item)
		if err != nil || item == "" {
			return fmt.Errorf("%q has the invalid item %q", text, item)
		}
		*l.field = append(*l.field, value)
	}
	return nil
}
