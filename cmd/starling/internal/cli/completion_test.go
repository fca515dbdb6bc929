package cli

import "testing"

// A shell requests completions by running starling with the typed line in COMP_LINE.
func TestCompletion(t *testing.T) {
	for _, shell := range []string{"bash", "zsh", "fish"} {
		if r := starling(t, "", "completion", shell); r.code != 0 || r.out != completions[shell] || r.out == "" {
			t.Errorf("%s: %+v", shell, r)
		}
	}
	for typed, want := range map[string]string{
		"starling quar": "quarantine\n", "starling cluster le": "leave\n", "starling serve --access c": "closed\n",
		"starling serve --access=c": "closed\n", "starling get -o j": "json\n", "starling put b/k --ov": "--overwrite\n",
		"starling completion z": "zsh\n", "starling dev --port-base 9000 ki": "kill\n", "starling serve --redis-durability ": "sync\nasync\n",
		"starling bench ske": "", "starling serve --exit": "", "starling": "",
		"starling serve --config ": "", // no candidates, so the shell offers file names
	} {
		t.Setenv("COMP_LINE", typed)
		if r := starling(t, ""); r.code != 0 || r.out != want {
			t.Errorf("%q: %+v, want %q", typed, r, want)
		}
	}
	t.Setenv("COMP_LINE", "starling clu join n4")
	t.Setenv("COMP_POINT", "12")
	if r := starling(t, ""); r != (result{out: "cluster\n"}) {
		t.Errorf("with the cursor inside the line: %+v", r)
	}
}
