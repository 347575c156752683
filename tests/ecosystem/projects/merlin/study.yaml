description:
    name: greetings
    description: Two steps with parameters, of which one fails, and a step that waits for both.

global.parameters:
    GREET:
        values: [hello, hola]
        label: GREET.%%

study:
    - name: greet
      description: Write a greeting.
      run:
          cmd: |
              echo $(GREET) > $(SPECROOT)/$(GREET).txt
              test $(GREET) = hello || exit $(MERLIN_SOFT_FAIL)

    - name: collect
      description: Join the greetings.
      run:
          cmd: cat $(SPECROOT)/hello.txt $(SPECROOT)/hola.txt > $(SPECROOT)/all.tmp && mv $(SPECROOT)/all.{tmp,txt}
          depends: [greet_*]

merlin:
    resources:
        workers:
            greeter:
                args: -l INFO --concurrency 1
