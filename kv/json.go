package kv

import (
	"errors"
	"fmt"
)

// MarshalJSON implements [json.Marshaler].
func (n Number) MarshalJSON() ([]byte, error) { return []byte(n.String()), nil }

// UnmarshalJSON implements [json.Unmarshaler].
func (n *Number) UnmarshalJSON(b []byte) error {
	parsed, err := ParseNumber(string(b))
	if errors.Is(err, ErrNotNumber) {
		return fmt.Errorf("%.100s is not a number: write it without quotes, such as 5 or 0.5", b)
	}
	*n = parsed
	return err
}
