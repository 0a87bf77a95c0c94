# Completes blkrepl in fish. The program says what fits: a word and its meaning a line, or ":files".
function __blkrepl_complete
    set -l words (commandline --current-process --tokenize --cut-at-cursor)
    set -l word (commandline --current-token --cut-at-cursor)
    set -l found ($words[1] complete -- $words[2..] "$word" 2>/dev/null)
    if test "$found[1]" = :files
        set -l kept (string match --regex '^(?:--[^=]*=)?(?:[^/]+:)?' -- "$word")
        set -l path (string sub --start (math 1 + (string length -- "$kept")) -- "$word")
        string join \n -- "$kept"(__fish_complete_path "$path")
    else
        string join \n -- $found
    end
end
complete --command blkrepl --no-files --arguments '(__blkrepl_complete)'
