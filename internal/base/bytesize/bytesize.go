// Package bytesize parses the sizes that users type.
package bytesize

import (
	"errors"
	"regexp"
	"strings"

	"github.com/dustin/go-humanize"
)

var groupedThousands = regexp.MustCompile(`^[1-9]\d{0,2}(,\d{3})+([^\d,][^,]*)?$`)

// Parse returns the number of bytes in a size such as 1048576, 4MiB or 1.5GB. A comma may only separate thousands, so that
// 1,5GB is not taken for 15 GB.
func Parse(text string) (uint64, error) {
	if strings.Contains(text, ",") && !groupedThousands.MatchString(text) {
		return 0, errors.New("misplaced comma: write a fraction with a point")
	}
	return humanize.ParseBytes(text)
}
