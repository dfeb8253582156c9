package cli

import "github.com/spf13/cobra"

// addCompletion adds cobra's completion command. root's output must already be set.
func addCompletion(root *cobra.Command) {
	root.SetCompletionCommandGroupID(GroupOther)
	root.InitDefaultCompletionCmd()
	bash, _, _ := root.Find([]string{"completion", "bash"})
	bash.Long = "Print the completion script for bash. To load it, run: source <(freehold completion bash)"
	bash.PreRun = func(cmd *cobra.Command, _ []string) { cmd.Print(bashWords) }
	withSubcommands(bash.Parent())
}

// bashWords defines the helpers that cobra's script needs if bash-completion is not installed.
const bashWords = `if ! declare -F _get_comp_words_by_ref >/dev/null; then
    _get_comp_words_by_ref() {
        local line="${COMP_LINE:0:COMP_POINT}"
        read -ra words <<<"$line"
        [[ $line != *[[:space:]] ]] || words+=("")
        cword=$((${#words[@]} - 1))
        cur="${words[cword]}"
        prev="${words[cword > 0 ? cword - 1 : 0]}"
    }
fi
if ! declare -F __ltrim_colon_completions >/dev/null; then
    __ltrim_colon_completions() { :; }
fi
`
