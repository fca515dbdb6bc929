package bytesize

import "testing"

func TestCommaSeparatesOnlyThousands(t *testing.T) {
	for text, want := range map[string]uint64{
		"1.5GB": 15e8, "4MiB": 4 << 20, "1,048,576": 1 << 20, "1,500.5 kB": 1500500,
		"1,5GB": 0, "1,50GB": 0, "0,500GB": 0, "1,5000GB": 0, "1.000,5MB": 0, "1,000,5": 0, ",5GB": 0,
	} {
		if got, err := Parse(text); got != want || (err != nil) != (want == 0) {
			t.Errorf("%s: got %d, %v, want %d", text, got, err, want)
		}
	}
}

func TestSizeNeitherVanishesNorOverflows(t *testing.T) {
	for text, want := range map[string]uint64{"0": 0, "0.0GB": 0, "1B": 1, "0.5KiB": 512, "4294967297": 1<<32 + 1, "7EiB": 7 << 60} {
		if got, err := Parse(text); got != want || err != nil {
			t.Errorf("%s: got %d, %v, want %d", text, got, err, want)
		}
	}
	for _, text := range []string{"", "GiB", "0.5", "0.1B", "0.0001kB", "8EiB", "18014398509481985kb", "18446744073709551617"} {
		if got, err := Parse(text); err == nil {
			t.Errorf("%q is accepted as %d", text, got)
		}
	}
}
