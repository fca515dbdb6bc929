// Package bytesize parses the sizes that users type.
package bytesize

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strings"
	"unicode"

	"github.com/dustin/go-humanize"
)

var groupedThousands = regexp.MustCompile(`^[1-9]\d{0,2}(,\d{3})+([^\d,][^,]*)?$`)

// Parse returns the number of bytes in a size such as 1048576, 4MiB or 1.5GB. A comma may only separate thousands, so that
// 1,5GB is not taken for 15 GB. The result fits an int64, and is 0 only if the text says so, because 0 often means no limit.
func Parse(text string) (uint64, error) {
	if strings.Contains(text, ",") && !groupedThousands.MatchString(text) {
		return 0, errors.New("misplaced comma: write a fraction with a point")
	}
	n, err := humanize.ParseBytes(text)
	if err != nil {
		return 0, err
	}
	if n > math.MaxInt64 || (n == 0 && strings.ContainsAny(text, "123456789")) {
		return 0, errors.New("the size is out of range")
	}
	return n, nil
}

// minBareSize is the smallest size other than 0 that needs no unit in a flag. A smaller number is probably meant as MiB or GiB.
const minBareSize = 1 << 20

// ParseFlag is like [Parse], but refuses a small number without a unit. Its errors name the remedy.
func ParseFlag(text string) (uint64, error) {
	n, err := Parse(text)
	if err != nil {
		return 0, fmt.Errorf("invalid size %q: use a form such as 512KiB, 4MiB or 1.5GB, from 1B to less than 8EiB", text)
	}
	if n > 0 && n < minBareSize && !strings.ContainsFunc(text, unicode.IsLetter) {
		return 0, fmt.Errorf("the size %s has no unit: write %[1]sMiB, or %[1]sB if you mean bytes", strings.TrimSpace(text))
	}
	return n, nil
}
