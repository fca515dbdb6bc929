package cli

import "testing"

// TestCompletion: a shell asks by running starling with what was typed.
func TestCompletion(t *testing.T) {
	for _, shell := range []string{"bash", "zsh", "fish"} {
		if r := starling(t, "", "completion", shell); r.code != 0 || r.out != completions[shell] || r.out == "" {
			t.Errorf("%s: %+v", shell, r)
		}
	}
	for typed, want := range map[string]string{
		"starling quar": "quarantine\n", "starling cluster le": "leave\n", "starling serve --access c": "closed\n",
		"starling serve --config ": "", // the shell proposes files
	} {
		t.Setenv("COMP_LINE", typed)
		if r := starling(t, ""); r.code != 0 || r.out != want {
			t.Errorf("%q: %+v, want %q", typed, r, want)
		}
	}
}
